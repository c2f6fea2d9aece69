#!/bin/bash
# The image's entry point, which is also installed as zkServer.sh and zkCli.sh. It starts zk-server
# from the variables and directories of the official ZooKeeper image; see ../README.md.
#
# Containers that miss their member list start as standalone servers, and each grants the same lock.
# So anything that may be a misplaced setting is an error. Messages omit values that may be secret.
set -eo pipefail -o noglob

warn() { echo "entrypoint: $*" >&2; }
fail() { warn "$@" && exit 2; }

number='[0-9]+'
boolean='true|false|TRUE|FALSE|True|False'
# Columns: variable, key in zoo.cfg, default and pattern.
settings="\
ZOO_DATA_DIR                  dataDir                   /data    /[[:print:]]*
ZOO_DATA_LOG_DIR              dataLogDir                /datalog /[[:print:]]*
ZOO_TICK_TIME                 tickTime                  2000     $number
ZOO_INIT_LIMIT                initLimit                 5        $number
ZOO_SYNC_LIMIT                syncLimit                 2        $number
ZOO_AUTOPURGE_PURGEINTERVAL   autopurge.purgeInterval   0        $number(ms|MS|[smhdSMHD])?
ZOO_AUTOPURGE_SNAPRETAINCOUNT autopurge.snapRetainCount 3        $number
ZOO_MAX_CLIENT_CNXNS          maxClientCnxns            60       $number
ZOO_STANDALONE_ENABLED        standaloneEnabled         true     $boolean
ZOO_ADMINSERVER_ENABLED       admin.enableServer        true     $boolean
ZOO_4LW_COMMANDS_WHITELIST    4lw.commands.whitelist    srvr     [a-z*, ]+"

# Prints the file $1 as zk-server reads it: without a byte order mark, and not in UTF-16.
read_text() {
    case $(head -c 2 "$1" | tr -d '\0') in
        $'\xff\xfe' | $'\xfe\xff') iconv -f UTF-16 -t UTF-8 "$1" ;;
        *) LC_ALL=C sed $'1s/^\xef\xbb\xbf//' "$1" ;;
    esac
}

# Prints the value of the key that matches $1. As in zk-server, a flag overrides the configuration.
get() {
    sed -nE "s/^[[:space:]]*(zookeeper\.)?$1[[:space:]]*[=: ][[:space:]]*//p" \
        <<<"$config"$'\n'"$properties" | sed 's/[[:space:]]*$//' | tail -n 1
}

# Prints the ids of the server.N lines in $1.
member_ids() { sed -nE 's/^[[:space:]]*server\.([0-9]+).*/\1/p' <<<"$1" | sort -nu | xargs; }

# Succeeds if Kubernetes or `docker run --link` has set the variable $1=$2 to describe a service.
is_service_link() {
    [[ $1 =~ _SERVICE_(HOST|PORT(_[A-Z0-9_]+)?)$ || $1 =~ _PORT_[0-9]+_(TCP|UDP|SCTP)(_[A-Z]+)?$ ||
        $1=$2 =~ _PORT=(tcp|udp|sctp):// || $1=$2 == *_NAME=/* || $1 == *_ENV_* ]]
}

check_variables() {
    local entry name value known
    known=" $(cut -d ' ' -f 1 <<<"$settings" | xargs) ZOO_MY_ID ZOO_SERVERS ZOO_CFG_EXTRA ZOO_PORT"
    known+=" ZOO_CONF_DIR ZOO_LOG_DIR ZOO_LOG4J_PROP ZOOCFG ZOOCFGDIR "
    # Unlike the shell, `env` also lists malformed names, such as one with a trailing space.
    while IFS= read -rd '' entry; do
        name=${entry%%=*} value=${entry#*=}
        if [[ $name != *' '* && $known == *" $name "* ]] || is_service_link "$name" "$value"; then
            continue
        fi
        shopt -s nocasematch
        if [[ $name =~ ^\ *(ZOO(KEEPER)?[^A-Z0-9]|ZK_(MY|SERVER)_?ID$|KAFKA_OPTS$) ||
            $name =~ ^ALLOW_(ANONYMOUS_LOGIN|EMPTY_PASSWORD)$ || $value =~ ^server\.[0-9]+= ]]; then
            fail "unknown variable \"$name\"; correct or remove it. Bitnami's and Confluent's" \
                "variables are not supported. Put other zoo.cfg settings in ZOO_CFG_EXTRA." \
                "The supported variables are:${known% }"
        fi
        shopt -u nocasematch
    done < <(env -0)

    [[ ${ZOO_MY_ID-1} =~ ^(0|[1-9][0-9]{0,17})$ ]] || fail "ZOO_MY_ID must be a number, such as 1"
    is_service_link ZOO_PORT "$ZOO_PORT" && unset ZOO_PORT
    [[ ${ZOO_PORT:-1} =~ ^$number$ ]] || fail "ZOO_PORT must be a number, such as 2181"
    local format='entries such as server.1=zoo1:2888:3888;2181, separated by spaces'
    local server='server\.[0-9]+=[^=,]+:[0-9]+:[0-9]+[^=,]*'
    local pattern="^($server|(clientPort|group\.[0-9]+|weight\.[0-9]+)=[0-9:]+)$"
    for entry in $ZOO_SERVERS; do
        [[ $entry =~ $pattern ]] || fail "ZOO_SERVERS: invalid entry $entry; expected $format"
    done
    # shellcheck disable=SC2086
    entry=$(printf '%s\n' $ZOO_SERVERS | cut -d = -f 1 | sort | uniq -d | xargs)
    [[ ! $entry ]] || fail "ZOO_SERVERS has several entries for $entry; give each its own id"
    [[ ${ZOO_SERVERS-server.} == *server.* ]] || fail "ZOO_SERVERS lists no server; use $format"
    for entry in $ZOO_CFG_EXTRA; do
        [[ $entry =~ ^[A-Za-z0-9][A-Za-z0-9._-]*= ]] ||
            fail "ZOO_CFG_EXTRA must consist of KEY=VALUE entries, separated by spaces; for a" \
                "value with a space, mount a zoo.cfg instead"
    done
}

# Sets `flags` to the system properties that Apache's server would receive.
read_jvm_flags() {
    local name flag
    flags=()
    for name in JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS SERVER_JVMFLAGS JVMFLAGS _JAVA_OPTIONS; do
        for flag in ${!name}; do
            case $flag in
                -Djava.security.properties=* | -Djavax.net.ssl.* | -Djdk.tls.server.* | \
                    -XX:Flags=* | -XX:VMOptionsFile=*)
                    fail "$name: cannot honor ${flag%%=*}; use ZooKeeper's own settings instead"
                    ;;
                -D?*) flags+=("$flag") ;;
                -X* | -server | -verbose* | -ea | -javaagent:* | -agentlib:* | --add-*=*)
                    warn "$name: ${flag%%=*} has no effect, because there is no JVM"
                    ;;
                *) fail "$name has an unknown option; expected -DKEY=VALUE, without quotes" ;;
            esac
        done
    done
    properties=$(printf '%s\n' "${flags[@]#-D}")
}

# Adds the setting $1=$2, unless the user has set that key.
add_default() { [[ $(get "$1") ]] || config+=$'\n'"$1=$2"; }

generate_config() {
    local path name key default pattern value
    # Docker mounts an empty directory if the file on the host is missing.
    [[ ! -e $file && ! -L $file && $file == "$conf_dir/zoo.cfg" ]] ||
        fail "$file is not a file; check the path and the source of the mount"
    # shellcheck disable=SC2086
    config=$(printf '%s\n' $ZOO_SERVERS $ZOO_CFG_EXTRA)
    while read -r name key default pattern; do
        value=${!name:-$default}
        [[ $value =~ ^($pattern)$ ]] || fail "$name is invalid; expected a value such as $default"
        # A standalone server would warn about these defaults.
        [[ $key == *Limit && ! ${!name}$(member_ids "$config")$(get dynamicConfigFile) ]] ||
            add_default "$key" "$value"
    done <<<"$settings"
    if [[ $ZOO_PORT || $(get 'server\.[0-9]+') != *\;* && ! $(get secureClientPort) ]]; then
        add_default clientPort "${ZOO_PORT:-2181}"
    fi
    if [[ $(get admin.enableServer) == [Tt]* ]]; then
        add_default admin.serverAddress 0.0.0.0
    fi
    add_default metricsProvider.className \
        org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider
    add_default metricsProvider.httpHost 0.0.0.0

    set +o noglob
    for path in "$conf_dir"/*.cfg /etc/zookeeper/*.cfg /bitnami/zookeeper /opt/bitnami/zookeeper \
        /var/lib/zookeeper; do
        [[ ! -e $path || $path == */zoo_sample.cfg || $config == *"=$path"* ]] ||
            fail "$path would be ignored; mount the configuration at $file, the data at" \
                "$(get dataDir) and the transaction log at $(get dataLogDir)"
    done
    set -o noglob
}

# The file overrides the variables, as in the official image. It may be left from an earlier setup.
read_config() {
    local key entry remedy="remove the variable or the file"
    config=$(read_text "$file") || fail "cannot read $file; make it readable for user $EUID"
    # shellcheck disable=SC2086
    [[ ! $ZOO_SERVERS || $(get dynamicConfigFile) ||
        $(member_ids "$config") == "$(member_ids "$(printf '%s\n' $ZOO_SERVERS)")" ]] ||
        fail "ZOO_SERVERS and $file list different servers; $remedy"
    for entry in $ZOO_CFG_EXTRA; do
        key=${entry%%=*}
        [[ $(get "$key") == "${entry#*=}" || $key == clientPort ]] ||
            fail "ZOO_CFG_EXTRA and $file disagree about $key; $remedy"
    done
}

# Prints the ids in the file that reconfigurations write, which overrides the server.N entries.
dynamic_ids() {
    local config=$config dynamic
    [[ $(get reconfigEnabled) != [TtYy]* || ! -s $data_dir/reconfig.cfg ]] ||
        config+=$'\n'$(<"$data_dir/reconfig.cfg")
    dynamic=$(get dynamicConfigFile)
    [[ ! -r $dynamic ]] || member_ids "$(read_text "$dynamic")"
}

# Sets `id` and `ids`, and checks that they agree with each other and with the volume.
identify() {
    local stored='' dynamic listed other repair
    repair="zk repair --apply $data_dir"
    [[ ! $(get dataLogDir) ]] || repair+=" --log-dir $(get dataLogDir)"
    repair="To leave the ensemble for good, unset ZOO_MY_ID and run \`$repair\`"
    ids=$(member_ids "$config") dynamic=$(dynamic_ids)
    # After a repair, a member without peers becomes a standalone server.
    if [[ ! $dynamic$(get dynamicConfigFile) && ${ids:-1} == 1 && ${ZOO_MY_ID:-1} == 1 ]] &&
        compgen -G "$data_dir/repair-keep-*" >/dev/null; then
        rm -f "$data_dir/myid" "$data_dir/has-peers"
    fi
    [[ ! -s $data_dir/myid ]] ||
        stored=$(read_text "$data_dir/myid" | sed -n '/[^[:space:]]/{s/[[:space:]]//g;p;q}')
    id=${ZOO_MY_ID-$stored}
    [[ ${stored:-$id} == "$id" ]] ||
        fail "$data_dir belongs to member $stored, but ZOO_MY_ID is $id; mount the right volume," \
            "or correct $data_dir/myid. $repair"
    # shellcheck disable=SC2086
    listed=$(member_ids "$(printf '%s\n' $ZOO_SERVERS)")
    if [[ $dynamic && $listed && $dynamic != "$listed" ]]; then
        [[ $dynamic != "${id:-1}" ]] ||
            fail "ZOO_SERVERS lists $listed, but the dynamic configuration has only this server;" \
                "restore ZOO_SERVERS, and add the others with \`zk reconfig --add\`"
        warn "ZOO_SERVERS has no effect, because the dynamic configuration has the ids $dynamic"
    fi
    if [[ $dynamic || $(get dynamicConfigFile) || $ids == *' '* ]]; then
        [[ $id ]] || fail "set ZOO_MY_ID to the N of this container's server.N entry"
        [[ $dynamic || ! $ids || " $ids " == *" $id "* ]] ||
            fail "this is server $id, but the listed ids are $ids; correct ZOO_MY_ID or the list"
    elif [[ ${id:-1} != 1 || ${ids:-1} != 1 ]]; then
        fail "this is server ${id:-$ids}, but no other server is listed, so it would run on its" \
            "own; list all members in ZOO_SERVERS or $file. A single server has the id 1. $repair"
    elif [[ -e $data_dir/has-peers ]]; then
        fail "$data_dir belongs to a member of an ensemble, but no other server is listed, so it" \
            "would run on its own; list all members. $repair"
    fi
    id=${id:-1}
    for other in $ids; do
        [[ $other == "$id" || $(get "server\.$other") != 0.0.0.0:* ]] ||
            fail "server.$other has the address 0.0.0.0, which means this container, but its id" \
                "is $id; correct ZOO_MY_ID or the member list"
    done
}

status() {
    local dynamic line port
    dynamic=$(get dynamicConfigFile)
    [[ ! $dynamic ]] || config+=$'\n'$(read_text "$dynamic")
    line=$(get "server\.$id") port=$(get clientPort)
    [[ $line != *\;* ]] || port=${line##*[;:]}
    zk -s "localhost:${port:-$(get secureClientPort)}" 4lw srvr | grep '^Mode: '
}

start() {
    local secret=''
    if [[ ! -s $data_dir/myid ]]; then
        { mkdir -p "$data_dir" && echo "$id" >"$data_dir/myid"; } ||
            fail "cannot write to $data_dir; give the volume to user $EUID"
    fi
    if [[ $ids == *' '* ]]; then
        touch "$data_dir/has-peers"
    fi
    if [[ ${ZK_SESSION_SECRET_FILE+set} ]]; then
        { secret=$(read_text "${ZK_SESSION_SECRET_FILE%$'\r'}") && [[ $secret ]]; } ||
            fail "ZK_SESSION_SECRET_FILE must name a readable file with the session secret"
        config+=$'\n\n'"zkServerLite.sessionSecret=$secret"
    fi
    if [[ $secret || ! -f $file ]]; then
        # A new file for each start cannot become stale. /dev/shm is writable even in a read-only
        # container, and keeps secrets off the disk.
        file=$(mktemp -d "${TMPDIR:-/dev/shm}/zk-server.XXXXXX")/zoo.cfg
        (umask 077 && printf '%s\n' "$config" >"$file")
        # This makes the server record membership changes on the volume instead of in that file.
        if [[ $(get reconfigEnabled) == [TtYy]* ]]; then
            touch "$data_dir/reconfig.cfg"
        fi
    fi
    if [[ $ZOO_LOG4J_PROP ]]; then
        [[ $ZOO_LOG4J_PROP =~ ^(TRACE|DEBUG|INFO|WARN|ERROR)(,|$) ]] ||
            fail "ZOO_LOG4J_PROP is invalid; expected a value such as INFO,CONSOLE"
        export RUST_LOG=${RUST_LOG:-${BASH_REMATCH[1]}}
    fi
    if [[ $ZOO_LOG4J_PROP == *FILE* || ${ZOO_LOG_DIR:-/logs} != /logs ]]; then
        warn "no log files are written; the log goes to stderr"
    fi
    exec zk-server "${flags[@]}" "$file"
}

arguments=("$@")
case $0 in
    *zkCli.sh) ZK_SERVERS=${ZK_SERVERS:-localhost:2181} exec zk "${@:-shell}" ;;
    *zkServer.sh) set -- zkServer.sh "$@" ;;
esac
case $1 in
    *zkServer.sh) ;;
    *zk-server) [[ ! $ZOO_SERVERS$ZOO_MY_ID$ZOO_CFG_EXTRA$JVMFLAGS$SERVER_JVMFLAGS ]] ||
        fail "zk-server ignores ZOO_* and JVMFLAGS; use the image's default command"
        exec "$@" ;;
    *) exec "$@" ;;
esac
[[ $2 =~ ^(start-foreground|status)$ && $# -le 3 ]] ||
    fail "usage: zkServer.sh start-foreground|status [CONFIG]"

check_variables
if [[ $EUID == 0 && $2 != status ]]; then
    # Docker creates the directories of bind mounts for root.
    dirs=("${ZOO_DATA_DIR:-/data}" "${ZOO_DATA_LOG_DIR:-/datalog}")
    mkdir -p "${dirs[@]}"
    find -H "${dirs[@]}" ! -user 1000 -exec chown -h 1000:1000 {} +
    exec setpriv --reuid 1000 --regid 1000 --clear-groups "$BASH" "$0" "${arguments[@]}"
fi

conf_dir=${ZOOCFGDIR:-${ZOO_CONF_DIR:-/conf}}
# Apache's scripts read these files, which often hold the flags that enable authentication.
for file in "$conf_dir/zookeeper-env.sh" "$conf_dir/java.env"; do
    # shellcheck disable=SC1090
    [[ ! -e $file ]] || . "$file" || fail "$file failed; correct or remove it"
done
read_jvm_flags
file=${3:-${ZOOCFG:-zoo.cfg}}
[[ $file == */* ]] || file=$conf_dir/$file
if [[ -f $file ]]; then read_config; else generate_config; fi
while read -r name key _; do
    [[ ! ${!name} || ${!name} == "$(get "$key")" ]] ||
        warn "$name has no effect, because $file, ZOO_CFG_EXTRA or a JVM flag takes precedence"
done <<<"$settings"$'\nZOO_PORT clientPort'
data_dir=$(get dataDir)
[[ $data_dir ]] || fail "$file does not set dataDir; add dataDir=/data"
identify
if [[ $2 == status ]]; then status; else start; fi
