# Slow checks whose results rarely change. They gate nothing, so also run them before a release.
name: Weekly

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  weekly:
    name: ${{ matrix.step }}
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      options: --init
    # `long_soak` takes two hours when it has to confirm growth. Only its build depends on the
    # machine's speed.
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        step:
          - fresh
          - apache_releases
          - full
          - matrix
          - long_soak
          - sim_bugs
          - procedures
          - slow_networks
          - fault_table
          - stale_sync
          - integrations
          - other_clients
          - bench
          - grpc
          - postgres
          - features
          - aws_lc
          - fips
          - dist
    steps:
      - uses: actions/checkout@v7
      - run: rustup component add clippy
      - run: .ci/run ${{ matrix.step }}
