# Every job runs steps of `.ci/run`, so a failure reproduces locally with the same command.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    name: ${{ matrix.steps }}
    runs-on: ubuntu-latest
    # Debian 12 packages the ZooKeeper and Curator versions that the tests expect.
    container:
      # Pinned, because a new release adds Clippy lints and changes the JSON that `api` reads.
      # It is also the crates' `rust-version`, so these jobs test the minimum Rust version.
      image: rust:1.100-bookworm
      # Reaps the orphans of killed test processes.
      options: --init
    # At least twice what the longest job needs on two cores, with a cold build.
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        steps:
          - format lockfile lint lint_tests docs api
          - readme workspace slow
          - apache ensemble secure
          - sim chaos
          - kerberos
          - crash_points
          - publish samples
    steps:
      - uses: actions/checkout@v7
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.steps }}
      - run: .ci/run ${{ matrix.steps }}

  workflows:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    # Advisory, because this job is not tested on GitHub. See RELEASING.md.
    continue-on-error: true
    steps:
      - uses: actions/checkout@v7
      - run: go install github.com/rhysd/actionlint/cmd/actionlint@v1.7.12
      - run: PATH="$PATH:$HOME/go/bin" .ci/run workflows

  # `.ci/run` needs Debian, so these call Cargo directly.
  platforms:
    name: ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install 1.100 --profile minimal --component clippy
      - run: rustup default 1.100
      # `.ci/run platforms` approximates the next two on Linux.
      - run: cargo clippy --locked --workspace --all-targets -- -D warnings
      - if: runner.os == 'Windows'
        shell: bash
        run: |
          cargo test --locked --workspace --test windows --test programs
          target/debug/lock.exe
          target/debug/ensemble.exe
      # Advisory, because the README's commands are not tested on either system, and some tests are
      # expected to fail on Windows.
      - continue-on-error: true
        shell: bash
        run: |
          cargo run --locked -p examples --bin lock
          cargo test --locked --workspace --no-fail-fast
