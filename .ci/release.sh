# shellcheck shell=bash
# What a release ships: the crates, the programs and the source archive.
# `.ci/run` sources this file.

# Unpacks the public crates' archives into a new directory outside the repository, `$scratch`. For
# every crate below that directory, they take the place of the registry's.
unpack_archives() {
    local name
    step_package
    scratch=$(mktemp -d)
    mkdir "$scratch/.cargo"
    {
        printf '[build]\ntarget-dir = "%s"\n[patch.crates-io]\n' "$target/archives"
        for name in "${public[@]}"; do
            mkdir "$scratch/$name"
            tar -xzf "$target/package/$name-$version.crate" -C "$scratch/$name" --strip-components=1 --touch
            printf '%s = { path = "%s" }\n' "$name" "$name"
        done
    } >"$scratch/.cargo/config.toml"
}

# Everything but the upload, and then the API docs with the features that docs.rs enables.
step_publish() {
    local name features
    cargo publish --workspace --locked --allow-dirty --dry-run
    unpack_archives
    for name in "${public[@]}"; do
        features=$(sed -n '/^\[package.metadata.docs.rs]/,/^$/{s/^all-features.*/--all-features/p
            s/[]["[:space:]]//g; s/^features=/--&/p}' "$(find zk-* -path "*$name/Cargo.toml")")
        (
            cd "$scratch/$name"
            # docs.rs uses nightly Rust.
            RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS='--cfg docsrs -D warnings' cargo doc --quiet --no-deps ${features:+"$features"}
            if cargo tree --quiet -e normal,build ${features:+"$features"} | grep libgssapi; then
                echo "the docs of $name need system headers" >&2
                exit 1
            fi
        )
    done
    rm -rf "$scratch"
}

# The archives of `zk` and `zk-server` for a release.
step_dist() {
    local out=$target/release-archives program package name crate release license
    rm -rf "$out"
    cargo build --locked --profile dist -p zk-recipes-cli -p zk-server-lite
    for package in zk-recipes-cli:zk zk-server-lite:zk-server; do
        program=${package#*:} package=${package%:*}
        name=$program-$version-$(rustc --print host-tuple)
        mkdir -p "$out/$name"
        cp "$target/dist/$program" "$package/README.md" LICENSE "$out/$name"
        # The dependencies' licenses require that a binary comes with their text.
        cargo tree --locked -p zk-recipes-cli -p zk-server-lite -e normal,no-proc-macro --prefix none --format '{p} {l}' |
            grep -v -e '^zk-' -e '(\*)$' -e '^$' | sort -u | while read -r crate release license; do
            printf '\n==== %s %s: %s\n' "$crate" "$release" "$license"
            find "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate-${release#v}" -type f \
                -iregex '.*/\(licen[cs]e\|copying\|notice\)[^/]*' -exec cat {} +
        done >"$out/$name/THIRD-PARTY-LICENSES"
        "$out/$name/$program" --version
        tar -czf "$out/$name.tar.gz" -C "$out" --remove-files "$name"
    done
    (cd "$out" && sha256sum -- *.tar.gz >SHA256SUMS)
}

# The README's two commands as a new user runs them: in a source archive of HEAD, with an empty
# Cargo home, and not as root. PATH has only Rust, the C compiler, `sh` and coreutils.
step_fresh() {
    local commands command variable began durations=''
    local config=${CARGO_HOME:-$HOME/.cargo}/config.toml
    scratch=$(mktemp -d)
    echo "working in $scratch, which is kept if a command fails"
    mkdir -p "$scratch"/{source,rust,bin,user/.cargo}

    # In a CI container, the checkout belongs to another user.
    git -c safe.directory="$PWD" archive HEAD | tar -x -C "$scratch/source"
    commands=$(cd "$scratch/source" && readme_commands)
    # It may name a registry mirror.
    [ ! -f "$config" ] || cp "$config" "$scratch/user/.cargo"
    # A copy, because only root can read a toolchain in root's home directory.
    cp -R "$(rustc --print sysroot)"/{bin,lib} "$scratch/rust"
    dpkg-query --listfiles coreutils dash binutils | grep -E '^(/usr)?/bin/' | xargs ln -sf -t "$scratch/bin"
    ln -s "$(command -v cc)" "$scratch/bin"

    local new_user=(env -i -C "$scratch/source" HOME="$scratch/user" PATH="$scratch/rust/bin:$scratch/bin")
    # Cargo may need these to reach the registry.
    for variable in $(compgen -e | grep -iE '^(https?_proxy|no_proxy|ssl_cert_(file|dir))$'); do
        new_user+=("$variable=${!variable}")
    done
    if [ "$EUID" -eq 0 ]; then
        chown -R --no-dereference nobody: "$scratch"
        new_user=(setpriv --reuid=nobody --regid=nogroup --clear-groups "${new_user[@]}")
    fi

    while read -r command; do
        began=$SECONDS
        timeout --foreground 30m "${new_user[@]}" sh -exc "$command" </dev/null
        durations+="$((SECONDS - began)) s: ${command%%#*}"$'\n'
    done <<<"$commands"
    printf '\n%s' "$durations"
    rm -rf "$scratch"
}
