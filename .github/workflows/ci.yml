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
      image: rust:1-bookworm
      # Reaps the orphans of killed test processes.
      options: --init
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        steps:
          - format lint lint_tests docs package
          - readme workspace slow
          - apache ensemble secure
          - sim chaos
          - kerberos
          - crash_points
          - deny
          - msrv
    steps:
      - uses: actions/checkout@v5
      - run: rustup component add clippy rustfmt
      - run: .ci/run ${{ matrix.steps }}

  api:
    runs-on: ubuntu-latest
    # The snapshot is read from rustdoc's JSON, whose format changes between releases.
    container: rust:1.95-bookworm
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - run: .ci/run api

  # `.ci/run` needs Debian, so these run the README's two commands directly.
  platforms:
    name: ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
      - run: rustup update stable
      - run: cargo run --locked -p examples --bin lock
      - run: cargo test --locked --workspace --no-fail-fast
