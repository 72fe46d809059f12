# shellcheck shell=bash
# One client that reboots, beside a cluster that stays up.

HOST=10.0.0.1
ROOT=$WORK/$HOST/root
URL=helio://$OUTSIDE/photos
# systemd escapes the dash in the name of its unit.
PLACE=/my-photos
# Closed files stay in the mount's memory until it ends.
DEFERRED=deferred,flush-age=60s

(umask 077 && od -An -N16 -tx8 /dev/urandom | tr -d ' ' >shared/token)
export HELIOFS_TOKEN_FILE=$WORK/shared/token
heliofs meta --id 1 --init --data-dir meta --listen "$OUTSIDE:7870" >meta.log 2>&1 &
await heliofs format "$URL" --storage file --bucket "$WORK/shared/bucket"
mkdir shared/work
head -c 800K /dev/urandom | split -b 20K - shared/work/

create $HOST
mkdir "$ROOT$PLACE"
# save SECONDS NAME: a program that takes a while to notice that it must stop.
cat >"$ROOT/root/save" <<END
cd \${DIRECTORY-/}
trap 'sleep \$1; cp -r $WORK/shared/work $PLACE/\$2; exit' TERM
systemd-notify --ready
sleep infinity & wait
END
saver() { unit $HOST "$1.service" '[Unit]' "$3" '[Service]' Type=notify NotifyAccess=all KillMode=mixed "ExecStart=bash /root/save $2 $1" "${@:4}"; }
saver requiring 1 RequiresMountsFor=$PLACE
# Logins and cron are ordered like this.
saver job 3 After=remote-fs.target
# systemd does not know that this one uses the mount.
saver unordered 3 '' Environment=DIRECTORY=$PLACE
boot $HOST
on $HOST heliofs init creds mount --token-file "$HELIOFS_TOKEN_FILE"

# assert_saved NAME…: the volume has these copies, and the disk beneath the mount has nothing.
assert_saved() {
    local name
    [[ -z $(ls -A "$ROOT$PLACE") ]] || fail "the local disk has $(ls "$ROOT$PLACE")"
    for name; do
        heliofs sync "$URL/$name/" "$WORK/saved/$name/"
        diff -r shared/work "saved/$name"
    done
}

# outlives_its_programs COMMAND: after each boot, the command makes sure that the volume is mounted.
outlives_its_programs() {
    local prepare="$1; findmnt -t fuse.heliofs $PLACE; systemctl daemon-reload"
    on $HOST "$prepare; systemctl start requiring job"
    restart $HOST "cp -r $WORK/shared/work $PLACE/last"
    assert_saved requiring job last
    # A busy mount would have hidden a wrong order above.
    on $HOST "$prepare; systemctl start unordered; mkdir /bound; mount --bind $PLACE /bound"
    restart $HOST
    assert_saved unordered
}

add_to_fstab() { on $HOST "heliofs init fstab $URL $PLACE --write -o $1; systemctl daemon-reload"; }

a_mount_from_the_boot_outlives_its_programs() {
    add_to_fstab $DEFERRED
    restart $HOST
    outlives_its_programs true
}

a_mount_from_the_line_of_an_earlier_release_outlives_its_programs() {
    add_to_fstab $DEFERRED
    echo "$URL $PLACE heliofs _netdev,nofail,$DEFERRED 0 0" >"$ROOT/etc/fstab"
    restart $HOST
    outlives_its_programs true
}

an_automount_outlives_its_programs() {
    add_to_fstab $DEFERRED,x-systemd.automount
    restart $HOST
    outlives_its_programs "ls $PLACE"
}

# in_login COMMAND…: logind gives each login a scope, and may end it with the login.
in_login() { echo "systemd-run --scope --unit login $*; systemctl stop login.scope 2>/dev/null || true"; }

a_mount_from_a_login_outlives_its_programs() {
    add_to_fstab $DEFERRED,noauto
    outlives_its_programs "$(in_login mount $PLACE)"
    on $HOST "mount $PLACE; systemctl list-units 'heliofs-mount-*' | grep stopper; umount $PLACE"
    await on $HOST "systemctl list-units --all 'heliofs-mount-*' | grep '^0 loaded units'"
}

a_background_mount_without_helpers_outlives_its_programs() {
    outlives_its_programs "$(in_login heliofs mount -d "$URL" $PLACE -o $DEFERRED)"
}

a_saved_name_mounts_at_boot_over_a_stray_directory() {
    mkdir -p "$ROOT/photos/uploads"
    on $HOST "heliofs auth photos --meta helio://$OUTSIDE --token-file /etc/heliofs/token; heliofs init fstab photos /photos --write"
    unit $HOST early.service '[Unit]' After=remote-fs.target '[Service]' Type=oneshot 'ExecStart=touch /photos/early' '[Install]' WantedBy=multi-user.target
    on $HOST systemctl enable early
    restart $HOST
    on $HOST 'findmnt -t fuse.heliofs /photos; test -e /photos/early; journalctl -u photos.mount | grep "hides local files"'
    [[ $(ls "$ROOT/photos") == uploads ]]
}

# cloud-init does this.
a_unit_that_the_network_waits_for_can_mount() {
    add_to_fstab noauto
    unit $HOST early.service '[Unit]' After=networking.service Wants=network-online.target Before=network-online.target \
        '[Service]' Type=oneshot "ExecStart=mount $PLACE" '[Install]' WantedBy=multi-user.target
    on $HOST systemctl enable early
    restart $HOST
    on $HOST "touch $PLACE/file; findmnt -t fuse.heliofs $PLACE"
}

a_service_keeps_the_mount_that_it_starts() {
    unit $HOST own.service '[Unit]' After=network.target '[Service]' Type=forking "ExecStart=heliofs mount -d $URL $PLACE -o $DEFERRED"
    on $HOST "systemctl daemon-reload; systemctl start own; systemctl status own | grep mount-worker"
    restart $HOST "cp -r $WORK/shared/work $PLACE/last"
    assert_saved last
}

a_mount_from_cron_outlives_its_programs() {
    unit $HOST cron.service '[Service]' KillMode=process Type=oneshot RemainAfterExit=yes "ExecStart=heliofs mount -d $URL $PLACE -o $DEFERRED"
    outlives_its_programs 'systemctl daemon-reload; systemctl start cron'
}

a_mount_warns_if_systemd_does_not_answer() {
    mkdir "$ROOT/root/broken"
    ln -s /bin/false "$ROOT/root/broken/systemctl"
    unit $HOST cron.service '[Service]' KillMode=process Type=oneshot RemainAfterExit=yes Environment=PATH=/root/broken:/usr/bin \
        "ExecStart=heliofs mount -d $URL $PLACE" StandardError=file:/root/said
    on $HOST "systemctl daemon-reload; systemctl start cron; findmnt -t fuse.heliofs $PLACE"
    grep 'warning: a shutdown may end this mount before its programs: systemctl failed' "$ROOT/root/said"
}

a_busy_mount_keeps_the_tunnel_that_it_requires() {
    unit $HOST tunnel.service '[Unit]' 'After=network.target remote-fs.target' \
        '[Service]' Type=oneshot RemainAfterExit=yes ExecStart=true 'ExecStop=ip link set eth0 down'
    add_to_fstab $DEFERRED,x-systemd.requires=tunnel.service
    restart $HOST
    on $HOST "findmnt -t fuse.heliofs $PLACE; systemctl start unordered"
    restart $HOST
    assert_saved unordered
}

a_mount_below_a_volume_does_not_delay_its_end() {
    on $HOST "heliofs mount -d $URL $PLACE -o $DEFERRED; mkdir $PLACE/tmp; mount -t tmpfs -o _netdev tmp $PLACE/tmp"
    saver inner 3 '' Environment=DIRECTORY=$PLACE/tmp
    on $HOST "systemctl daemon-reload; systemctl start inner"
    restart $HOST
    assert_saved inner
}
