# Attaches the archives of `zk` and `zk-server` to a draft release. See RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    # The image determines the oldest glibc that the programs run on.
    container: rust:1.100-bookworm
    # At least twice what `dist` needs on two cores, with a cold build.
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - name: Check that the tag names the workspace's version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Check that the manifests name this repository
        run: grep -Fxi "repository = \"$GITHUB_SERVER_URL/$GITHUB_REPOSITORY\"" Cargo.toml
      - run: .ci/run dist
      - uses: actions/upload-artifact@v7
        with:
          name: archives
          path: target/release-archives
          if-no-files-found: error

  # The README's two commands must work for a new user.
  fresh:
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      options: --init
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - run: .ci/run fresh

  # A separate job, so that no build script runs with a token that can write.
  draft:
    needs: [build, fresh]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: archives
          path: archives
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = $2 == version; next } inside' CHANGELOG.md |
            gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file - archives/*
