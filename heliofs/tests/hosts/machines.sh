# shellcheck shell=bash
# Machines that run this host's systemd as process 1 of their own namespaces, without an image.
# Each is named by its address in 10.0.0.0/8, and this shell is at $OUTSIDE in the same network.
# A machine has an overlay of this host's /usr, and cannot change the host's files or settings.

OUTSIDE=10.0.0.254

# Copies of other tests' mounts would keep those alive.
findmnt -rno FSTYPE,TARGET | sed -n 's/^fuse[^ ]* //p' | sort -r | while read -r path; do
    umount --lazy --internal-only --no-canonicalize "$path" || echo "$path was already gone"
done
mount -t tmpfs run /run
mount -t tmpfs -o mode=755 work "$WORK"
cd "$WORK" || exit
mkdir bin shared
ln -s "$PROGRAM" bin/heliofs
PATH=$WORK/bin:$PATH
ip link set lo up
ip link add lan type bridge
ip address add $OUTSIDE/8 dev lan
ip link set lan up

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

show_logs() {
    local machine
    for machine in "$WORK"/10.*; do
        echo "---- ${machine##*/}"
        tail -n 5 "$machine/console"
        journalctl --directory "$machine/root/var/log/journal" --lines 70 --output short-precise --no-hostname
        tail -n 20 "$machine/root/var/log/heliofs.log"
    done
    tail -n 15 "$WORK"/*.log
}
trap '(($? == 0)) || { set +e; show_logs; } >&2' EXIT
set -E
trap 'echo "line $LINENO of ${BASH_SOURCE[0]-}: $BASH_COMMAND" >&2' ERR

# await COMMAND…: repeats it until it succeeds.
await() {
    local deadline=$((SECONDS + 120)) said
    until said=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "waited in vain for: $*: $said"
        sleep 0.1
    done
}

# rejects TEXT COMMAND…: it must fail, and say this.
rejects() {
    local said
    if said=$("${@:2}" 2>&1); then fail "${*:2} succeeded: $said"; fi
    [[ $said == *"$1"* ]] || fail "${*:2} said: $said"
}

# unit MACHINE NAME LINE…: writes a unit.
unit() { printf '%s\n' "${@:3}" >"$WORK/$1/root/etc/systemd/system/$2"; }

# create MACHINE: it has the program, and shares the directory $WORK/shared.
create() {
    local root=$WORK/$1/root name
    mkdir -p "$WORK/$1"/{upper,work} "$root"/{usr,etc/{systemd/system,ssl/certs},dev,proc,sys,run,root,old,var/log/journal} "$root$WORK/shared"
    install -d -m 1777 "$root"/{,var/}tmp
    mount -t overlay usr -o "lowerdir=/usr,upperdir=$WORK/$1/upper,workdir=$WORK/$1/work" "$root/usr"
    rm -rf "$root"/usr/{,local/}lib/systemd/system/{*.wants,heliofs-*} "$root"/usr/{,local/}bin/heliofs "$root"/usr/sbin/*mount*heliofs
    find "$root/usr/lib/systemd/system-generators" -mindepth 1 ! -name systemd-fstab-generator -delete
    touch "$root"/{usr/bin/heliofs,etc/fstab}
    mount --bind -o ro "$PROGRAM" "$root/usr/bin/heliofs"
    mount --bind "$WORK/shared" "$root$WORK/shared"
    for name in bin sbin lib lib64; do ln -s usr/$name "$root/$name"; done
    echo root:x:0:0::/root:/bin/sh >"$root/etc/passwd"
    echo root:x:0: >"$root/etc/group"
    printf '%032d\n' "${1//./}" >"$root/etc/machine-id"
    unit "$1" default.target '[Unit]' 'Wants=multi-user.target remote-fs.target networking.service systemd-journal-flush.service'
    unit "$1" networking.service '[Unit]' 'Wants=network.target' 'Before=network.target network-online.target' \
        '[Service]' Type=oneshot RemainAfterExit=yes 'ExecStart=ip link set eth0 up' 'ExecStop=ip link set eth0 down'
    ip netns add "$1"
    ip link add "to$1" master lan up type veth peer name eth0 netns "$1"
    ip -netns "$1" address add "$1/8" dev eth0
}

# The first process of a machine, in its root directory.
become_systemd() {
    mount -t tmpfs -o mode=755 dev dev
    cp -a /dev/{null,zero,full,random,urandom,tty,fuse} dev
    mknod dev/autofs c 10 235
    mkdir dev/pts dev/shm
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    ln -s null dev/kmsg
    ln -s null dev/console
    mount -t tmpfs -o mode=755 run run
    mount -t proc proc proc
    mount --bind -o ro proc/sys proc/sys
    mount -t sysfs sys sys
    mount -o remount,bind,ro sys
    mount -t cgroup2 cgroup sys/fs/cgroup
    pivot_root . old
    cd / || exit
    PATH=/usr/sbin:/usr/bin
    umount --lazy /old
    mount --make-rshared /
    exec setpriv --bounding-set -sys_time,-sys_module,-syslog,-audit_control,-audit_read env -i container=other /lib/systemd/systemd
}
export -f become_systemd

# power_on MACHINE: returns when systemd has begun to boot it.
power_on() {
    local group=${GROUP:?}/$1
    if [[ -d $group ]]; then find "$group" -depth -type d -delete; fi
    mkdir -p "$group/shell"
    (
        echo "$BASHPID" >"$group/cgroup.procs"
        cd "$WORK/$1" || exit
        exec nsenter "--net=/run/netns/$1" unshare --mount --pid --ipc --uts --cgroup --kill-child \
            bash -ec 'mount --rbind root root; cd root; become_systemd'
    ) </dev/null >"$WORK/$1/console" 2>&1 &
    echo $! >"$WORK/$1/parent"
    await pgrep -x -P $! systemd
    pgrep -x -P $! systemd >"$WORK/$1/init"
}

await_boot() { await on "$1" systemctl is-active default.target networking.service; await on "$1" 'systemctl list-jobs | grep "No jobs"'; }

boot() {
    power_on "$1"
    await_boot "$1"
}

# on MACHINE COMMAND…: runs a shell command there, as ssh does.
on() (
    echo "$BASHPID" >"$GROUP/$1/shell/cgroup.procs"
    exec nsenter --target "$(<"$WORK/$1/init")" --mount --net --pid --ipc --uts --cgroup \
        /usr/bin/env -i HOME=/root PATH=/usr/sbin:/usr/bin AWS_EC2_METADATA_DISABLED=true bash -ec "cd; ${*:2}"
)

# restart MACHINE [LAST-COMMAND]: an orderly shutdown, and the next boot.
restart() {
    on "$1" "${2:-true}; systemctl start --no-block --job-mode=replace-irreversibly reboot.target"
    # The kernel reports the reboot of a namespace as a signal.
    wait "$(<"$WORK/$1/parent")" 2>/dev/null || true
    if journalctl --directory "$WORK/$1/root/var/log/journal" | grep -E 'ordering cycle|timed out|warning: a shutdown|still in use'; then
        fail "$1 did not shut down cleanly"
    fi
    boot "$1"
}
