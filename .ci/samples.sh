# shellcheck shell=bash
# Builds the samples in the Markdown pages against the packaged crates.
# `.ci/run` sources this file.

# code_blocks LANGUAGE: prints those blocks of the Markdown on standard input.
code_blocks() { awk -v start="^\`\`\`$1" '/^```/ { inside = $0 ~ start; next } inside'; }

# paste_manifest MARKDOWN: creates an empty crate, `$scratch/sample`, with the dependencies in the
# TOML blocks of MARKDOWN. A later one replaces an earlier one of the same name.
paste_manifest() {
    rm -rf "$scratch/sample"/{src,tests}
    mkdir -p "$scratch/sample"/{src,tests}
    touch "$scratch/sample/src/lib.rs"
    code_blocks toml <<<"$1" | awk '
        /^\[/ { table = $0; tables[table] }
        /^[a-z]/ { entries[table, $1] = $0 }
        END {
            print "[package]\nname = \"sample\"\nedition = \"2024\""
            for (table in tables) {
                print table
                for (key in entries) if (index(key, table) == 1) print entries[key]
            }
        }' >"$scratch/sample/Cargo.toml"
}

# check_sample PAGE LINE CARGO...: compiles the Rust block that this line opens, on its own, with
# the dependencies that the page has named up to there. The README and the guide have the README's
# manifest too.
check_sample() {
    local page=$1 line=$2 markdown code
    shift 2
    markdown=$(head -n "$line" "$page")
    [[ $page == zk-*/* ]] || markdown=$(<README.md)$'\n'$markdown
    paste_manifest "$markdown"

    code=$(sed -n "$((line + 1)),\$ { /^\`\`\`/q; p }" "$page")
    # The samples of each of these pages share their imports.
    case $page in
        docs/testing.md | docs/seeded-tests.md) code=$(code_blocks rust <"$page") ;;
    esac
    code='#![allow(dead_code)]'$'\n'$code

    # Only a sample that starts a server gets the dev-dependencies.
    if [[ $code == *zk_server_lite* ]]; then
        echo "$code" >"$scratch/sample/tests/sample.rs"
        "$@" check --test sample
    else
        echo "$code" >"$scratch/sample/src/lib.rs"
        "$@" check --lib
    fi
}

# What a new user pastes, built from the archives. There is no lockfile, so this uses the newest
# dependencies.
step_samples() {
    local page line name
    unpack_archives
    local cargo=(env -C "$scratch/sample" cargo --quiet)

    # shellcheck disable=SC2013 # Each line is one word.
    for page in $(grep -rl --include='*.md' '^```rust' README.md docs zk-*/README.md | sort); do
        # The FIPS sample has its own step, because it needs CMake and Go.
        for line in $(awk '/^## / { fips = /FIPS/ } /^```rust/ && !fips { print NR }' "$page"); do
            echo "$page:$line"
            check_sample "$page" "$line" "${cargo[@]}"
        done
    done

    paste_manifest "$(<examples/README.md)"
    for name in lock leader_latch leader_selector; do
        cp "examples/src/bin/$name.rs" "$scratch/sample/src/main.rs"
        "${cargo[@]}" run
    done
    paste_manifest "$(sed -n 's|^//! ||p' examples/src/bin/supervisor/main.rs)"
    cp examples/src/bin/supervisor/*.rs "$scratch/sample/src"
    "${cargo[@]}" check
    rm -rf "$scratch"
}

# The security guide's sample for a FIPS provider.
step_fips() {
    local section
    install cmake golang-go
    unpack_archives
    section=$(sed -n '/^## FIPS/,/^## /p' docs/operations/security.md)
    paste_manifest "$(<README.md)"$'\n'"$section"
    code_blocks rust <<<"$section" >"$scratch/sample/src/main.rs"
    env -C "$scratch/sample" cargo build
    rm -rf "$scratch"
}
