# shellcheck shell=bash
# Checks the macOS and Windows builds on Linux.
# `.ci/run` sources this file.

# Lints the workspace for macOS and Windows, then runs the Windows build under Wine. GitHub has
# runners for both, so this is for local use.
step_platforms() {
    local windows=x86_64-pc-windows-gnu macos=aarch64-apple-darwin std=() name
    local work=$target/platforms
    install gcc-mingw-w64-x86-64-win32 wine wine64
    mkdir -p "$work/dlls"
    if ! timeout 5m rustup target add "$windows" "$macos"; then
        # Without rustup's servers, this needs micromamba. conda-forge has no `rust-std` for MinGW,
        # so build both targets from its `rust-src`.
        conda_install "$work/src" "rust-src=$(rustc --version | cut -d ' ' -f 2)"
        local library=$work/src/lib/rustlib/src/rust/library
        local -x RUSTC_BOOTSTRAP=1 __CARGO_TESTS_ONLY_SRC_ROOT=$library
        local -x CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUSTFLAGS="-Clink-arg=-B$work"
        for name in rsbegin rsend; do
            rustc --target "$windows" --emit obj -o "$work/$name.o" "$library/rtstartup/$name.rs"
        done
        std=(-Zbuild-std)
    fi
    # Nothing is linked, so the C code of `ring` can be skipped.
    CC_aarch64_apple_darwin=true AR_aarch64_apple_darwin=true \
        cargo clippy "${std[@]}" --locked --target "$macos" --workspace --all-targets -- -D warnings
    cargo clippy "${std[@]}" --locked --target "$windows" --workspace --all-targets -- -D warnings

    x86_64-w64-mingw32-gcc -shared -o "$work/dlls/bcryptprimitives.dll" .ci/bcryptprimitives.c
    local -x WINEPREFIX=$work/wine WINEPATH=Z:$work/dlls WINEDEBUG=-all
    local -x CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine
    local build=("${std[@]}" --locked --target "$windows" --workspace)
    cargo test "${build[@]}" --test windows --test programs
    for name in lock ensemble; do
        timeout 5m wine "$target/$windows/debug/$name.exe"
    done
}
