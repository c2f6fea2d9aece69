# Bash completion for zk, including node paths. Enable with: eval "$(zk completion bash)"

# Readline splits words at colons and equals signs, which occur in server addresses and node paths.
# Rejoin the fragments before completing, then strip the preceding fragments from each candidate.
_zk() {
    local line=$COMP_LINE at rest piece current words=() found=() word
    for ((at = 0; at <= COMP_CWORD; at++)); do
        piece=${COMP_WORDS[at]}
        rest=${line#"${line%%[![:blank:]]*}"}
        if ((${#words[@]} == 0)) || [[ $rest != "$line" ]]; then
            words+=("$piece")
        else
            words[${#words[@]} - 1]+=$piece
        fi
        line=${rest#"$piece"}
    done
    current=${words[${#words[@]} - 1]}
    if ((COMP_CWORD > 0)) && [[ ${COMP_WORDS[COMP_CWORD - 1]} == [\<\>]* ]]; then
        # macOS ships Bash 3.2, which lacks `compopt` and `mapfile`.
        compopt -o filenames 2>/dev/null
        IFS=$'\n' read -r -d '' -a COMPREPLY < <(compgen -f -- "$2")
        return 0
    fi

    IFS=$'\013' read -r -d '' -a found < <(
        COMPLETE=bash _CLAP_IFS=$'\013' _CLAP_COMPLETE_INDEX=$((${#words[@]} - 1)) zk -- "${words[@]}" 2>/dev/null
    )
    COMPREPLY=()
    for word in "${found[@]}"; do
        # Node names are untrusted input; quote them so that the shell never evaluates them.
        case $current in
            \'*) word=${word//\'/\'\\\'\'} ;;
            \"*)
                word=${word//\\/\\\\}
                word=${word//\"/\\\"}
                word=${word//\$/\\\$}
                word=${word//\`/\\\`}
                ;;
            *) printf -v word %q "$word" ;;
        esac
        COMPREPLY+=("${word#"${current%"$2"}"}")
    done
}
complete -F _zk zk
