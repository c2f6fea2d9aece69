# Checks that take long, or that can fail without a change: random seeds, fuzzing and new advisories.
# They gate nothing.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  scheduled:
    name: ${{ matrix.step }}
    runs-on: ubuntu-latest
    container:
      image: rust:1.95-bookworm
      options: --init
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        step:
          - bench
          - build_cost
          - integrations
          - features
          - full
          - matrix
          - recipe_chaos
          - soak
          - long_soak
          - platforms
          - slow_networks
          - procedures
          - other_clients
          - grpc
          - postgres
          - sim_bugs
          - dist
          - fips
          - fuzz
          - deny
          - aws_lc
          - apache_releases
    steps:
      - uses: actions/checkout@v5
      - run: rustup component add clippy
      - run: .ci/run ${{ matrix.step }}
      - if: failure() && matrix.step == 'fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-crashes
          path: zk-proto/fuzz/artifacts
