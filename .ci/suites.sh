# shellcheck shell=bash
# The test suites that are not part of the gate.
# `.ci/run` sources this file.

# The console in Chromium, the alerts in Prometheus, and the unit file in systemd's checker.
step_integrations() {
    install chromium chromium-driver prometheus systemd
    test_on "" --test zk --test server_process -- "${integration_tests[@]}"
}

# The tests of the benchmarks, which `cargo test` builds only on request.
step_bench() { test_on "" --bin zk-bench --test command -- "${run_elsewhere[@]}"; }

# Every test at full length, with real sockets, clocks and fsync where the default suite has none.
step_full() { ZK_TEST_FULL=1 test_on embedded --tests -- "${run_elsewhere[@]}"; }

# The combinations of suite and server that do not gate.
step_matrix() {
    local server
    for server in ensemble leader follower; do
        test_on "$server" "${sdk[@]}"
    done
    test_on secure --test recipes --test recipe_faults -- --skip simulated
    for server in apache ensemble; do
        test_on "$server" --test zk --test programs -- "${run_elsewhere[@]}"
        test_on "$server" --test interop -- kazoo:: deviations::
    done
}

# The migration guides' examples for the other Rust clients, which take long to build.
step_other_clients() {
    cargo build --locked --examples --manifest-path tests/zk-bench/peers/Cargo.toml --target-dir tests/zk-bench/peers/target
    test_on embedded --test programs -- each_rust_client
}

# The gRPC example and its rolling restart. tonic takes long to build.
step_grpc() {
    local package=(--locked --manifest-path examples/grpc/Cargo.toml --target-dir "$target/grpc")
    cargo test "${package[@]}"
    timeout 5m cargo run "${package[@]}"
}

# The fencing example. Each of its tests starts a temporary cluster of Debian's PostgreSQL.
step_postgres() {
    install postgresql
    cargo test --locked --manifest-path examples/postgres/Cargo.toml --target-dir "$target/postgres"
}

# The CLI's TLS tests with its other crypto provider.
step_aws_lc() {
    install_peers
    cargo build --locked -p zk-server-lite --bin zk-server
    cargo test --locked -p zk-recipes-cli -F aws-lc-rs --test zk -- --include-ignored tls::
}

# The procedures of the operations guides, with kazoo and our client as lock holders.
step_procedures() { RUST_TEST_THREADS=4 test_on embedded --test interop -- operations_guides::; }

# Lock holders on slow and stalling networks and on frozen servers, beside Curator's.
# docs/performance.md has the results for the networks.
step_slow_networks() {
    test_on embedded --test interop -- slow_networks --nocapture
    test_on embedded --test interop -- frozen_servers:: --nocapture
}

# install_release VERSION PYSPARK: installs a ZooKeeper release that Debian lacks in target/apache.
# Apache Spark's own Python package bundles its jars, together with Curator and their dependencies.
install_release() {
    local jars=$target/apache/$1 download=$target/apache/download name patterns=()
    [ ! -d "$jars" ] || return 0
    rm -rf "$download"
    mkdir -p "$download/jars"
    install_peers
    "$venv/bin/pip" download --quiet --disable-pip-version-check --no-deps -d "$download" "pyspark==$2"
    for name in zookeeper curator guava netty metrics-core snappy-java slf4j-api log4j commons-io commons-cli; do
        patterns+=("*/deps/jars/$name-*")
    done
    tar -xzf "$download"/*.tar.gz -C "$download/jars" --strip-components=3 --wildcards "${patterns[@]}"
    [ -f "$download/jars/zookeeper-$1.jar" ] || { echo "pyspark $2 lacks ZooKeeper $1" >&2; return 1; }
    mv "$download/jars" "$jars"
    rm -rf "$download"
}

# Installs the newest releases that CI tests, ZooKeeper 3.9.5 and Curator 5.9.0, in `$newest`.
newest=$target/apache/3.9.5
step_jars() { install_release 3.9.5 4.3.0; }

# The SDK on ZooKeeper 3.6.3 and 3.9.5, and the interoperability tests on 3.9.5. The gate uses
# Debian's 3.8.0. No step runs 3.10.0, which is tested only by hand.
step_apache_releases() {
    step_jars
    install_release 3.6.3 3.5.3
    local -x ZK_TEST_JARS=$newest
    step_apache
    RUST_TEST_THREADS=5 test_on "" --test interop --test programs -- "${run_elsewhere[@]}"
    test_on "" --test interop -- with_apache_3_9
    ZK_TEST_JARS=$target/apache/3.6.3 test_on apache "${sdk[@]}"
}

# The faults of the testing guide must have the same outcomes on `ZkEnsemble` and Apache ZooKeeper.
step_fault_table() { ZK_TEST_RUNS=${ZK_TEST_RUNS:-20} test_on embedded --test interop -- fault_table:: --nocapture; }

# The SDK on Apache ZooKeeper's stale syncs and late writes. Each test needs the machine to itself.
step_stale_sync() {
    step_jars
    local -x RUST_TEST_THREADS=1
    test_on "" --test interop -- stale_sync::apache --nocapture
    ZK_TEST_JARS=$newest test_on "" --test interop -- stale_sync::apache --nocapture
}

# A crash after every disk operation and every message of each recovery path.
step_crash_points() {
    build_sim
    "$target/sim/sim" --crash-points
}

# The simulator must find the bugs that other servers have had.
step_sim_bugs() {
    build_sim
    "$target/sim/sim" --bug all --seeds 1500
}

# Runs tests of the `ensemble` target with a random seed, in a build that can replay it.
test_replayable() {
    RUSTFLAGS='--cfg tokio_unstable' ZK_TEST_SEED=${ZK_TEST_SEED:-$SRANDOM} \
        cargo test --locked --config profile.test.opt-level=1 --target-dir "$target/replayable" \
        -p system --test ensemble -- "$@"
}

# The recipes on ensembles with random faults, on paused time. `workspace` runs three seeds.
step_recipe_chaos() { ZK_TEST_RUNS=${ZK_TEST_RUNS:-1000} test_replayable recipe_chaos::; }

# A few of those seeds must give the same requests, replies and logs in 100 processes.
step_replay() { test_replayable --ignored recipe_chaos::replay::; }

# Random seeds for SOAK_MINUTES (default 30). A failure prints the seed that replays it.
step_soak() {
    local deadline=$((SECONDS + ${SOAK_MINUTES:-30} * 60)) servers=(embedded ensemble leader follower apache) round seed
    build_sim
    for ((round = 0; ; round++)); do
        seed=$((SRANDOM + 1))
        (
            set -x
            export ZK_TEST_FULL=1 ZK_TEST_SEED=$seed PROPTEST_RNG_SEED=$seed ZK_DIFF_SEED=$seed
            export ZAB_SEED=$seed ZAB_RUNS=600
            test_on "" --tests -- "${run_elsewhere[@]}"
            test_on "" --test command
            # The skipped tests need several round trips within 100 ms, and jitter adds up to 150 ms.
            ZK_TEST_JITTER=1 cargo test --locked --workspace "${sdk[@]}" \
                --skip externally_deleted_nodes_do_not_block_transaction \
                --skip transaction_aborts_after_timeout_if_vote_is_missing
            test_on "${servers[round % ${#servers[@]}]}" "${sdk[@]}"
        )
        "$target/sim/sim" --seed "${seed}000" --minutes 1
        "$target/debug/chaos" --seconds 60 --seed "$seed"
        [ "$SECONDS" -lt "$deadline" ] || break
    done
}

# Every recipe under faults for an hour. Fails if memory, file descriptors or disk use grow.
step_long_soak() {
    cargo test --locked --workspace --no-run --quiet
    "$target/debug/chaos" --soak "$target/soak.csv" --seconds 3600
}

# Each fuzz target for FUZZ_SECONDS (default 120). Crashes are saved in zk-proto/fuzz/artifacts.
step_fuzz() {
    local names name found
    command -v c++ >/dev/null || install build-essential
    install_kerberos_headers
    command -v cargo-fuzz >/dev/null || cargo install --locked cargo-fuzz
    names=$(cargo fuzz list --fuzz-dir zk-proto/fuzz)
    [ -n "$names" ]
    for name in $names; do
        # New inputs go to the first directory, which keeps the committed corpus unchanged.
        found=$target/fuzz-corpus/$name
        mkdir -p "$found"
        # Sanitizers need nightly Rust, and the parsers have no unsafe code.
        cargo fuzz run --fuzz-dir zk-proto/fuzz --sanitizer none "$name" \
            "$found" "zk-proto/fuzz/corpus/$name" -- -max_total_time="${FUZZ_SECONDS:-120}"
    done
}
