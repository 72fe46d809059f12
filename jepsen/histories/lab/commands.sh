# The shell functions in which histories are run and printed. A site is a cluster of one node.
# shellcheck shell=bash

umask 077
head -c 24 /dev/urandom | base64 >token
export HELIOFS_TOKEN_FILE=$PWD/token AWS_EC2_METADATA_DISABLED=true
export HELIOFS_ACCESS_KEY=unused HELIOFS_SECRET_KEY=unused HELIOFS_ACCESS_KEY_FENCE=unused HELIOFS_SECRET_KEY_FENCE=unused
export a=helio://127.0.0.1:7001 b=helio://127.0.0.1:7002 c=helio://127.0.0.1:7003 FENCE=http://127.0.0.1:7009/fences
declare -A nodes
mkdir mnt

heliofs() { timeout -k 5 180 "$HELIOFS" "$@"; }

# SECONDS COMMAND…: repeats the command until it succeeds, and prints its last output.
await() {
    local deadline=$((SECONDS + $1)) status
    while "${@:2}" >await.out 2>&1; status=$?; ((status && SECONDS < deadline)); do sleep 0.4; done
    cat await.out
    return "$status"
}

# COMMAND…: runs the decisive command of a step, and keeps its output and status for an assertion.
try() {
    "$@" >said 2>&1
    step_status=$?
    cat said
    return "$step_status"
}

## Servers

# SITE [FLAG]…: starts the node. It keeps the flags of its first start.
start() {
    local flags
    [[ -d $1 ]] || { mkdir "$1"; echo "${*:2}" >"$1/flags"; }
    read -ra flags <"$1/flags"
    "$HELIOFS" meta --id 1 --init --data-dir "$PWD/$1/data" --listen "${!1#helio://}" --session-timeout 10s "${flags[@]}" >>"$1.log" 2>&1 &
    nodes[$1]=$!
    await 60 heliofs admin list token "${!1}" >/dev/null
}

stop() {
    kill -9 "${nodes[$1]}" || return
    wait "${nodes[$1]}" || true
} 2>/dev/null

# SITE SOURCE: restarts the node with one more source.
add_source() {
    local flags
    flags=$(<"$1/flags")
    [[ $flags == *"${!2}"* ]] || echo "$flags --mirror-of ${!2}" >"$1/flags"
    stop "$1" && start "$1"
}

# SITE ID: gives the cluster a second voter for a while.
add_node() {
    "$HELIOFS" meta --id "$2" --data-dir "$PWD/second" --listen 127.0.0.1:7004 >>second.log 2>&1 &
    nodes[second]=$!
    await 60 heliofs raft add "${!1}" "$2" 127.0.0.1:7004
}

remove_node() {
    await 60 heliofs raft transfer "${!1}" 1 && await 60 heliofs raft remove "${!1}" "$2" && stop second && rm -r second
}

# SITE: an operator who reads the objection, and insists.
raft_recover() { heliofs raft recover --from-node "$1/data" || heliofs raft recover --from-node "$1/data" --force; }

start_fence_store() {
    python3 -I "$LAB/fence_store.py" 7009 fence.down 2>fence.log &
    await 60 bash -c ': </dev/tcp/127.0.0.1/7009'
}

# A file takes the bucket's place, so that no client can create the directory again.
hide() { mv "$1" "$1.hidden" && await 10 block "$1"; }
block() { rm -rf "$1" && : >"$1"; }
unhide() { rm -rf "$1" && mv -T "$1.hidden" "$1"; }

## Files

# ARGUMENT…: mounts at mnt. Each visit has a new mount, so that no cache can hide a loss.
attach() {
    local deadline=$((SECONDS + 60))
    "$HELIOFS" mount "$@" "$PWD/mnt" --no-keeper --cache-size 0 --cache-dir "$PWD/cache" --io-timeout 3s >mount.log 2>&1 &
    client=$!
    until [[ $(</proc/mounts) == *"/${PWD##*/}/mnt fuse"* ]]; do
        if [[ ! -d /proc/$client ]] || ((SECONDS > deadline)); then
            abandon
            tail -3 mount.log
            return 1
        fi
        sleep 0.05
    done
}

detach() {
    timeout -s KILL 20 "$HELIOFS" umount mnt --timeout 5s >>mount.log 2>&1
    abandon
}

abandon() {
    kill -9 "$client"
    wait "$client"
    umount --lazy --no-canonicalize "$PWD/mnt"
    cat mount.log >>mounts.log
    rm -rf cache
} 2>/dev/null

# FUNCTION ARGUMENT…: gives up on a mount that does not respond.
limited() { timeout -s KILL 30 bash -c '"$@"' - "$@"; }

# VERSION: even versions are uploaded at once. Odd ones commit inline, and half of those stay there.
content() { seq "$1" $(($1 + ($1 % 4 == 3 ? 100 : $1 % 2 ? 15000 : 25000))); }
store() { content "$2" | dd of="mnt/new-$1" bs=1M iflag=fullblock status=none && mv "mnt/new-$1" "mnt/$1" && commit_deferred; }
erase() { rm -f "mnt/$1" && commit_deferred; }
# Releases without the option --deferred defer by default.
[[ $("$HELIOFS" mount --help) == *--deferred* ]] || export DEFERS=1
commit_deferred() { [[ -z ${DEFERS-} ]] || sync mnt; }

# Prints a line such as `files: f1=4 f2=damaged`, after comparing every byte.
list() {
    local names name version found=
    names=$(ls mnt) || return
    for name in $names; do
        [[ $name == f* ]] || continue
        if cat "mnt/$name" >copy; then
            { read -r version <copy && [[ $version =~ ^[0-9]+$ ]] && content "$version" | cmp -s - copy; } || version=damaged
        else
            version=unreadable
        fi
        found+=" $name=$version"
    done
    echo "files:$found"
}
export -f content store erase commit_deferred list

# SITE store NAME VERSION, or SITE erase NAME: changes a file and commits it.
change() {
    attach "${!1}/vol" || return
    limited "${@:2}"
    local status=$?
    detach
    return "$status"
}

# SITE: lists the files, and prints `writable` if the cluster acknowledges a committed write.
visit() {
    attach "${!1}/vol" || return
    limited list
    limited store probe 0 && echo writable
    detach
}

# MOMENT META/vol, or MOMENT BUCKET vol: lists the files of a moment of the backup.
past() {
    attach --at "$@" || return
    limited list
    detach
}

## Waiting for replication

now() { date -u +%FT%T.%NZ; }

# SITE: waits until the backup has everything that is committed.
backed_up() { await 30 has_recovery_point "$1" "$(now)"; }
has_recovery_point() {
    local report pattern='"recovery_point": *"([^"]+)"'
    report=$(heliofs backup status "${!1}/vol" --json)
    [[ $report =~ $pattern && ${BASH_REMATCH[1]} > $2 ]] || { grep -E '"(state|problem)"' <<<"$report"; return 1; }
}

# MIRROR SOURCE
caught_up() { await 5 heliofs mirror wait "${!1}/vol" "$(heliofs mirror token "${!2}/vol")" --timeout 5s; }
fill_replica() { timeout -k 2 20 "$HELIOFS" mirror worker "${!1}/vol" --once; }

# VOLUME SOURCE MIRROR: whether a new file of another volume than `vol` can be read at its mirror.
replicates() {
    rm -rf sent received && mkdir sent && now >"sent/$(now)" &&
        heliofs sync sent/ "${!2}/$1/" &&
        await 10 heliofs mirror wait "${!3}/$1" "$(heliofs mirror token "${!2}/$1")" --timeout 5s &&
        heliofs sync "${!3}/$1/" received/ && cmp sent/* "received/$(ls sent)"
}

## Assertions, with which a printed history ends

# PATTERN COMMAND…: whether the command prints such a line.
prints() {
    "${@:2}" >prints.out 2>&1
    cat prints.out
    grep -qxE "$1" prints.out
}
writable() { prints writable visit "$1"; }
readable() { prints 'files:( f[0-9]+=[0-9]+)*' visit "$1"; }
accepts() { heliofs admin list token "${!1}" --token-file "$2" >/dev/null; }

# Releases without the field `healthy` count as healthy unless they report a problem in another way.
healthy() {
    heliofs status "${!1}" --json >status.json
    local status=$?
    cat status.json
    if grep -q '^  "healthy"' status.json; then
        grep -q '^  "healthy": true' status.json
    else
        ((status == 0)) && ! grep -q '"read_only_because": "' status.json
    fi
}
