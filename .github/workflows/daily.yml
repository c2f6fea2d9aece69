# Checks that can fail without a change: random seeds, fuzzing and new advisories. They gate
# nothing.
name: Daily

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  daily:
    name: ${{ matrix.step }}
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      options: --init
    # `soak` is the longest. It starts rounds for 30 minutes, and its last round needs about 17 more
    # on two cores. The limit also fits a machine that is half as fast.
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        step:
          - soak
          - recipe_chaos
          - replay
          - fuzz
          - deny
    steps:
      - uses: actions/checkout@v7
      - run: .ci/run ${{ matrix.step }}
      - if: failure() && matrix.step == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-crashes
          path: zk-proto/fuzz/artifacts
