# shellcheck shell=bash
# Lints and other static checks that are not part of the gate.
# `.ci/run` sources this file.

# Each crate and each feature on its own. `--workspace` unifies features, which hides a missing one.
step_features() {
    local name feature
    install_kerberos_headers
    for name in "${public[@]}" examples tests system; do
        cargo clippy --locked -p "$name" --all-targets -- -D warnings
    done
    cargo clippy --locked -p examples -F full --all-targets -- -D warnings
    for name in zk-client zk-recipes zk-server-lite; do
        # shellcheck disable=SC2013 # Each line is one word.
        for feature in $(sed -n '/^\[features]/,/^\[dep/s/ = .*//p' "$name/Cargo.toml"); do
            cargo clippy --locked -p "$name" --no-default-features -F "$feature" --lib -- -D warnings
        done
    done
}

# The code that a `run` or `with_lock` call site adds to a user's crate.
step_build_cost() { tests/build-cost/measure; }

# Lints the GitHub workflows and the shell scripts.
step_workflows() {
    local -x PATH=$PATH:$target/actionlint/bin
    command -v actionlint >/dev/null || conda_install "$target/actionlint" actionlint
    install shellcheck
    actionlint
    shellcheck --external-sources --check-sourced .ci/run
    shellcheck tests/build-cost/measure deploy/docker/entrypoint.sh
}

step_deny() {
    command -v cargo-deny >/dev/null || cargo install --locked cargo-deny
    cargo deny --locked check
}
