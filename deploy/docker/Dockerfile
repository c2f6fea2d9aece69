# Build from the repository's root: docker build -f deploy/docker/Dockerfile -t zk-server:0.1.0 .
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist -p zk-server-lite -p zk-recipes-cli

FROM debian:bookworm-slim
# Health checks use curl, nc and wget. The user id and the directories are the official image's.
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl netcat-openbsd wget \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 1000 zookeeper \
    && useradd --uid 1000 --gid 1000 --no-create-home --shell /usr/sbin/nologin zookeeper \
    && install -d -o 1000 -g 1000 /conf /data /datalog \
    && ln -s /docker-entrypoint.sh /usr/local/bin/zkServer.sh \
    && ln -s /docker-entrypoint.sh /usr/local/bin/zkCli.sh
COPY --from=build /src/target/dist/zk-server /src/target/dist/zk /usr/local/bin/
COPY deploy/docker/entrypoint.sh /docker-entrypoint.sh
ENV MALLOC_MMAP_THRESHOLD_=131072
# Health checks often run bin/zkServer.sh.
WORKDIR /usr/local
VOLUME /data /datalog
EXPOSE 2181 2888 3888 7000 8080
# If it starts as root, the entry point takes over the volumes and switches to user 1000.
ENTRYPOINT ["/docker-entrypoint.sh"]
CMD ["zkServer.sh", "start-foreground"]
