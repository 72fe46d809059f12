# The shell functions in which histories are run and printed. A site is one region's cluster.
# shellcheck shell=bash

umask 077
head -c 24 /dev/urandom | base64 >token
export HELIOFS_TOKEN_FILE=$PWD/token AWS_EC2_METADATA_DISABLED=true
export HELIOFS_ACCESS_KEY=unused HELIOFS_SECRET_KEY=unused HELIOFS_ACCESS_KEY_FENCE=unused HELIOFS_SECRET_KEY_FENCE=unused
export a=helio://127.0.0.1:7001 b=helio://127.0.0.1:7002 c=helio://127.0.0.1:7003 S3=http://127.0.0.1:7009
declare -A nodes stopped imaged mounts
probes=1000
export MOUNT=mnt

heliofs() { timeout -k 5 180 "$HELIOFS" "$@"; }

# SECONDS COMMAND…: repeats the command until it succeeds, and prints its last output.
await() {
    local deadline=$((SECONDS + $1)) log=await${#FUNCNAME[@]}.out status
    while "${@:2}" >"$log" 2>&1; status=$?; ((status && SECONDS < deadline)); do sleep 0.4; done
    cat "$log"
    return "$status"
}

# COMMAND…: runs the decisive command of a step, and keeps its output and status for an assertion.
try() {
    "$@" >said 2>&1
    step_status=$?
    cat said
    return "$step_status"
}

# COMMAND…: an operator who repeats a rejected command with the --force that its hint suggests.
insist() {
    "$@" >hint 2>&1
    local status=$?
    cat hint
    if ((status == 0 || status > 100)) || ! grep -q -e --force hint; then return "$status"; fi
    echo "following the hint"
    "$@" --force
}

# COMMAND…: a lost region's bucket counts as in use until the source has missed it for 10 seconds.
when_free() {
    local deadline=$((SECONDS + 30)) status
    while "$@" >free.out 2>&1; status=$?; ((status && SECONDS < deadline)) && grep -q 'is in use by' free.out; do sleep 1; done
    cat free.out
    return "$status"
}

## Servers

# SITE SLOT
address() {
    local first=${!1%%,*}
    echo "127.0.0.1:$((${first##*:} + 10 * ($2 - 1)))"
}

# SITE: gives the site three addresses, before its first start.
three_nodes() { export "$1=${!1},$(address "$1" 2),$(address "$1" 3)"; }
ids() { if [[ ${!1} == *,* ]]; then echo 1 2 3; else echo 1; fi; }

# SITE SLOT: a node's ID is its slot, or ends with it once the node was replaced.
id_of() { cat "$1/$2.id" 2>/dev/null || echo "$2"; }

# SITE SLOT [bare]: starts one node. `bare` omits the site's --mirror-of flags.
launch() {
    local flags=() id
    id=$(id_of "$1" "$2")
    [[ ${3-} == bare ]] || read -ra flags <"$1/flags"
    ((id > 1)) || flags+=(--init)
    # A busy machine must not cause elections, which would leave the outcome of commands unknown.
    [[ ${!1} != *,* ]] || flags+=(--heartbeat 300ms --election-min 1500ms --election-max 2s)
    LD_PRELOAD=${preload-} HELIOFS_CLOCK=$PWD/$1.clock "$HELIOFS" meta --id "$id" --data-dir "$PWD/$1/$2" --listen "$(address "$1" "$2")" --session-timeout 10s "${flags[@]}" >>"$1$2.log" 2>&1 &
    nodes[$1$2]=$!
}

# PID
end() {
    kill -9 "$1"
    wait "$1" || true
} 2>/dev/null

responds() { heliofs admin list token "${!1}" >/dev/null; }

# SITE [FLAG]…: forms a cluster from empty nodes, which keep these flags.
build() {
    local id
    mkdir "$1" && echo "${*:2}" >"$1/flags" || return
    for id in $(ids "$1"); do launch "$1" "$id"; done
    for id in $(ids "$1"); do
        ((id == 1)) || await 120 heliofs raft add "helio://$(address "$1" 1)" "$id" "$(address "$1" "$id")" || return
    done
    await 120 responds "$1"
}

# SITE [bare]: starts all nodes from their disks.
start() {
    local id
    for id in $(ids "$1"); do launch "$1" "$id" "${2-}"; done
    await 120 responds "$1"
}

stop() {
    local id
    for id in $(ids "$1"); do
        [[ -z ${nodes[$1$id]-} ]] || end "${nodes[$1$id]}"
        nodes[$1$id]=
    done
}

# SITE SOURCE: restarts the cluster with one more source.
add_source() {
    local present
    present=$(<"$1/flags")
    [[ "$present " == *"${!2} "* ]] || echo "$present --mirror-of ${!2}" >"$1/flags"
    stop "$1" && start "$1"
}

# SITE ROLE: prints the slot of the leader or of a follower.
node_with_role() { heliofs raft status "${!1}" 2>/dev/null | awk -v role="$2" '$3 == role && !found { found = 1; print $1 % 10 } END { exit !found }'; }

# SITE ROLE
stop_node() {
    local id
    id=$(await 60 node_with_role "$1" "$2") || return
    end "${nodes[$1$id]}"
    stopped[$1]=$id
    nodes[$1$id]=
}

# SITE [bare]
boot_node() { launch "$1" "${stopped[$1]}" "${2-}"; }

# SITE ROLE: copies the disk of a running node, as a hypervisor does.
save_node() {
    local id
    id=$(await 60 node_with_role "$1" "$2") || return
    imaged[$1]=$id
    rm -rf "$1.image"
    copy_running "$1" "$id" "$1.image"
}
# SITE SLOT COPY
copy_running() { kill -STOP "${nodes[$1$2]}" && await 60 is_frozen "${nodes[$1$2]}" && cp -a "$1/$2" "$3" && kill -CONT "${nodes[$1$2]}"; }
is_frozen() { ! grep -h '^State:' "/proc/$1/task/"*/status | grep -qv stopped; }

restore_node() {
    local id=${imaged[$1]}
    end "${nodes[$1$id]}"
    rm -r "${1:?}/$id" && cp -a "$1.image" "$1/$id" && launch "$1" "$id"
}

lead() { heliofs raft transfer "${!1}" "$(id_of "$1" "$2")"; }

# SITE NUMBER [elected]: copies the three disks, with commits in between. NUMBER decides their
# order. With `elected`, an election precedes the last copy.
stagger() {
    local turn slot
    rm -rf "$1.saved" && mkdir "$1.saved" && find "$1" -maxdepth 1 -type f -exec cp -a -t "$1.saved" {} + || return
    for turn in 0 1 2; do
        slot=$((($2 + turn) % 3 + 1))
        if ((turn == 2)) && [[ ${3-} ]]; then stop "$1" && start "$1" || return; fi
        await 60 writable "$1" && await 60 level "$1" && copy_running "$1" "$slot" "$1.saved/$slot" || return
    done
    echo "$slot" >"$1.saved/newest"
}

# SITE: starts the newest image last, and follows the advice of the nodes that stop.
start_staggered() {
    local slot newest
    newest=$(<"$1/newest")
    for slot in 1 2 3; do
        : >>"$1$slot.log" && mv "$1$slot.log" "$1$slot.$SECONDS.log"
        ((slot == newest)) || launch "$1" "$slot"
    done
    await 120 responds "$1" && launch "$1" "$newest" && await 120 agree_or_stop "$1" || return
    ! grep -qs 'another history' "$1"[123].log || replace "$1" "$newest"
}
agree_or_stop() { grep -qs 'another history' "$1"[123].log || { level "$1" && heliofs raft digest "${!1}/vol"; }; }

# SITE SLOT: gives a node a new ID and an empty disk, and restarts the others.
replace() {
    local slot former
    former=$(id_of "$1" "$2")
    stop "$1"
    rm -r "${1:?}/$2" && echo $((former + 10)) >"$1/$2.id" || return
    for slot in 1 2 3; do ((slot == $2)) || launch "$1" "$slot"; done
    await 120 heliofs raft remove "${!1}" "$former" && launch "$1" "$2" &&
        await 120 heliofs raft add "${!1}" $((former + 10)) "$(address "$1" "$2")"
}

# SITE DAYS: starts all nodes with clocks that are so far ahead.
start_with_clock() {
    local preload=$PWD/clock.so
    [[ -f $preload ]] || cc -shared -fPIC -o "$preload" "$LAB/../../src/harness/clock.c" || return
    python3 -c 'import sys; sys.stdout.buffer.write((int(sys.argv[1]) * 86400 * 10**9).to_bytes(8, sys.byteorder, signed=True))' "$2" >"$1.clock"
    start "$1"
}
correct_clock() { dd if=/dev/zero of="$1.clock" bs=8 count=1 conv=notrunc status=none; }

# SITE ID: gives the cluster a second voter for a while.
add_node() {
    "$HELIOFS" meta --id "$2" --data-dir "$PWD/second" --listen 127.0.0.1:7004 >>second.log 2>&1 &
    nodes[second]=$!
    await 60 heliofs raft add "${!1}" "$2" 127.0.0.1:7004
}

remove_node() {
    await 60 heliofs raft transfer "${!1}" 1 && await 60 heliofs raft remove "${!1}" "$2" && end "${nodes[second]}" && rm -r second
}

# SITE: an operator who reads the objection, and insists.
raft_recover() { heliofs raft recover --from-node "$1/1" || heliofs raft recover --from-node "$1/1" --force; }

# MIRROR SOURCE: removes a mirror and its slot, as the guide says.
retire() {
    local slot
    slot=$(heliofs mirror status "${!1}/vol" --json | sed -n 's/^ *"slot": "\(.*\)",$/\1/p')
    heliofs destroy "${!1}/vol" --yes || return
    # A mirror that never reached this source has no slot there.
    heliofs mirror delete "${!2}" vol "$slot" || true
}

start_object_store() {
    python3 -I "$LAB/object_store.py" 7009 2>object-store.log &
    await 60 bash -c ': </dev/tcp/127.0.0.1/7009'
}

# SITE BUCKET FAULT: the replica bucket fails while a worker fills it.
break_replica() {
    "$HELIOFS" mirror worker "${!1}/vol" >>worker.log 2>&1 &
    nodes[worker]=$!
    await 60 has_copier "$1" && echo "$3" >"$2.fault"
}
has_copier() { heliofs mirror status "${!1}/vol" --json | grep '"copy_clients": [1-9]'; }
repair_replica() { rm "$1.fault" && end "${nodes[worker]}"; }

# BUCKET: every other bucket is lost for good.
lose_other_buckets() { find . -maxdepth 1 '(' -name 'bucket*' -o -name 'backup*' ')' ! -name "$1" -exec rm -rf {} +; }

# A file takes the bucket's place, so that no client can create the directory again.
hide() { mv "$1" "$1.hidden" && await 10 block "$1"; }
block() { rm -rf "$1" && : >"$1"; }
unhide() { rm -rf "$1" && mv -T "$1.hidden" "$1"; }

## Files

# DIRECTORY CACHE-SIZE ARGUMENT…: mounts. The next mount at this directory has the same disk cache.
attach() {
    local deadline=$((SECONDS + 60))
    mkdir -p "$1"
    "$HELIOFS" mount "${@:3}" "$PWD/$1" --no-keeper --cache-size "$2" --cache-dir "$PWD/$1.cache" --free-space-ratio 0 --io-timeout 3s >"$1.log" 2>&1 &
    mounts[$1]=$!
    until [[ $(</proc/mounts) == *"/${PWD##*/}/$1 fuse"* ]]; do
        if [[ ! -d /proc/${mounts[$1]} ]] || ((SECONDS > deadline)); then
            abandon "$1"
            tail -3 "$1.log"
            return 1
        fi
        sleep 0.05
    done
}

detach() {
    timeout -s KILL 20 "$HELIOFS" umount "$1" --timeout 5s >>"$1.log" 2>&1
    abandon "$1"
}

abandon() {
    kill -9 "${mounts[$1]}"
    # A killed mount may wait in the kernel for one of its own requests, until that is aborted.
    umount --force --lazy --no-canonicalize "$PWD/$1"
    wait "${mounts[$1]}"
    cat "$1.log" >>mounts.log
} 2>/dev/null

# DIRECTORY FUNCTION ARGUMENT…: gives up on a mount that does not respond.
limited() { MOUNT=$1 timeout -s KILL 30 bash -c '"$@"' - "${@:2}"; }

# VERSION: even versions are uploaded at once. Odd ones commit inline, and half of those stay there.
# Versions of one kind have the same size, so that only their bytes tell their objects apart.
content() { seq $((1000000 + $1)) $((1000000 + $1 + ($1 % 4 == 3 ? 50 : $1 % 2 ? 10000 : 17500))); }
# NAME VERSION: the modification time says which version the metadata refers to.
store() {
    local new=$MOUNT/new-$1-$2
    content "$2" | dd of="$new" bs=1M iflag=fullblock status=none && touch -d "@$2" "$new" && mv "$new" "$MOUNT/$1" && commit_deferred
}
erase() { rm -f "$MOUNT/$1" && commit_deferred; }
# Releases without the option --deferred defer by default.
[[ $("$HELIOFS" mount --help) == *--deferred* ]] || export DEFERS=1
commit_deferred() { [[ -z ${DEFERS-} ]] || sync "$MOUNT"; }

# Prints a line such as `files: f1=4 f2=damaged`, after comparing every byte. The probe, which each
# visit replaces, appears only if it is damaged.
list() {
    local names name version found=
    names=$(ls "$MOUNT") || return
    for name in $names; do
        [[ $name == f* || $name == probe ]] || continue
        if { version=$(stat -c %Y -) && cat >"copy$$"; } <"$MOUNT/$name"; then
            content "$version" | cmp -s - "copy$$" || version=damaged
        else
            version=unreadable
        fi
        [[ $name == probe && $version != damaged ]] || found+=" $name=$version"
    done
    rm -f "copy$$"
    echo "files:$found"
}
export -f content store erase commit_deferred list

# SITE store NAME VERSION, or SITE erase NAME: changes a file and commits it.
change() {
    attach mnt 0 "${!1}/vol" || return
    limited mnt "${@:2}"
    local status=$?
    detach mnt
    return "$status"
}

# DIRECTORY: prints `writable` if the mount acknowledges a committed write.
probe() {
    probes=$((probes + 2))
    limited "$1" store probe "$probes" && echo writable && limited "$1" check_time
}
check_time() {
    local changed
    changed=$(stat -c %Z "$MOUNT/probe") || return 0
    (((changed - EPOCHSECONDS) / 3600 == 0)) || echo mistimed
}
export -f check_time
use() {
    limited "$1" list
    probe "$1"
}

# DIRECTORY CACHE-SIZE SITE: lists the files in a new mount. Reading at a mirror also fills its
# replica bucket, so a site that is meant to have a backlog is read with a read-only token.
browse() {
    local flags=()
    [[ ! -f $3/reader ]] || flags=(--token-file "$3/reader" --read-only)
    attach "$1" "$2" "${!3}/vol" "${flags[@]}" || return
    limited "$1" list
    detach "$1"
}

# SITE: lists the files and probes without a cache, so that nothing can hide a loss.
visit() {
    [[ ! -f $1/reader ]] || browse mnt 0 "$1" || return
    attach mnt 0 "${!1}/vol" || return
    [[ -f $1/reader ]] || limited mnt list
    probe mnt
    detach mnt
}

# SITE: lists the files with the disk cache that all earlier calls have filled, at whichever site.
revisit() { browse cached 1G "$1"; }

# MOMENT META/vol, or MOMENT BUCKET vol: lists the files of a moment of the backup.
past() {
    attach mnt 0 --at "$@" || return
    limited mnt list
    detach mnt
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

# MIRROR SOURCE [--data]
caught_up() { heliofs mirror wait "${!1}/vol" "$(heliofs mirror token "${!2}/vol")" --timeout 3s "${@:3}"; }
fill_replica() { timeout -k 2 20 "$HELIOFS" mirror worker "${!1}/vol" --once; }

# MIRROR SOURCE BUCKET: gives the mirror a backup, and notes a moment that it has.
keep() {
    await 30 caught_up "$1" "$2" && heliofs backup create "${!1}/vol" --retention 1d &&
        await 60 fills_backup "$1" 0 && now >"kept-$3" && await 60 fills_backup "$1" "$(<"kept-$3")"
}
fills_backup() { fill_replica "$1" && has_recovery_point "$@"; }

# SITE: from now on, the replica has a backlog.
throttle() {
    heliofs mirror bucket "${!1}/vol" --copy-limit 1K && heliofs admin create token "${!1}/vol" --read-only >reader && mv reader "$1/"
}

# SITE: ends the backlog of a slow replica.
unthrottle() {
    rm -f "$1/reader"
    heliofs mirror bucket "${!1}/vol" --copy-limit 0
}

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

# SITE SECONDS: whether the mirror reports at least this lag, or an unknown one.
lags() {
    heliofs mirror status "${!1}/vol" --json |
        awk -v least="$2" '/"lag_known": false/ || /"lag_ms"/ && $2 + 0 >= least * 1000 { found = 1 } END { exit !found }'
}

# SITE: whether all nodes apply what the leader has applied by now.
level() {
    local goal
    goal=$(heliofs raft status "${!1}" 2>/dev/null | awk '$3 == "leader" { print $6 }')
    [[ $goal =~ ^[0-9]+$ ]] && await 3 have_applied "$1" "$goal"
}
have_applied() { heliofs raft status "${!1}" 2>/dev/null | awk -v goal="$2" '{ print } $1 ~ /^[0-9]+$/ && $6 + 0 >= goal { count++ } END { exit count != 3 }'; }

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
