# Build from the repository's root: docker build -f deploy/docker/Dockerfile -t zk-server:0.1.0 .
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist -p zk-server-lite -p zk-cli

FROM debian:bookworm-slim
# curl runs the Compose file's health check.
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 zookeeper \
    && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin zookeeper \
    && install -d -o 10001 -g 10001 -m 0700 /var/lib/zookeeper
COPY --from=build /src/target/dist/zk-server /src/target/dist/zk /usr/local/bin/
COPY deploy/docker/start-member /usr/local/bin/
ENV MALLOC_MMAP_THRESHOLD_=131072
# A numeric id lets Kubernetes verify runAsNonRoot.
USER 10001:10001
VOLUME /var/lib/zookeeper
EXPOSE 2181 2888 3888 7000
CMD ["zk-server", "--data-dir", "/var/lib/zookeeper", "--bind", "0.0.0.0"]
