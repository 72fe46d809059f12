# shellcheck shell=bash
# Runs $PAGE on eight machines, with $WEED as the object store of both regions.

MACHINES=(10.{1,2}.0.{1,2,3,9})

start_object_store() {
    heliofs cert create --dir store s3.west.example,s3.east.example >/dev/null
    local region identities=
    for region in WEST EAST; do
        identities+="${identities:+,}{\"name\":\"$region\",\"actions\":[\"Admin\"],"
        identities+="\"credentials\":[{\"accessKey\":\"$region-KEY\",\"secretKey\":\"$region-SECRET\"}]}"
    done
    echo "{\"identities\":[$identities]}" >store/identities.json
    # It names sockets in /tmp by their ports, which the servers of other tests may use too.
    # shellcheck disable=SC2016
    unshare --mount bash -ec 'cd store; exec 3<"$0"; mount -t tmpfs tmp /tmp; exec /proc/self/fd/3 "$@"' "$WEED" \
        server -dir=/tmp -ip=127.0.0.1 -ip.bind=0.0.0.0 -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=100 \
        -filer -s3 -s3.port.https=443 -s3.config=/proc/self/cwd/identities.json -s3.port.iceberg=0 -s3.port.lance=0 \
        -s3.cert.file=/proc/self/cwd/s3.west.example.pem -s3.key.file=/proc/self/cwd/s3.west.example.key >store.log 2>&1 &
    printf '127.0.0.1 localhost\n%s s3.west.example s3.east.example\n' "$OUTSIDE" >store/hosts
    mount --bind store/hosts /etc/hosts
    export SSL_CERT_FILE=$WORK/store/ca.pem
}

start_machines() {
    local machine
    for machine in "${MACHINES[@]}"; do
        create "$machine"
        cp store/hosts "$machine/root/etc/hosts"
        cp store/ca.pem "$machine/root/etc/ssl/certs/ca-certificates.crt"
        power_on "$machine"
    done
    for machine in "${MACHINES[@]}"; do await_boot "$machine"; done
}

ssh() { on "${1#root@}" "${@:2}"; }

# blocks LANGUAGE
blocks() { sed -n "/^\`\`\`$1\$/,/^\`\`\`\$/{/^\`\`\`/d;p}" "$PAGE"; }

run_page() {
    blocks sh >page
    # shellcheck source=/dev/null
    (source page) </dev/null | tee printed
    [[ $(tail -n 1 printed) == "$(blocks text)" ]] || fail "the page promises other output"
}

# as REGION COMMAND…: runs heliofs as the page says.
as() { heliofs "${@:2}" --token-file "$SECRETS/$1.token" --tls-ca "$SECRETS/ca.pem"; }

# What a repeated command must leave alone.
fingerprint() {
    sha256sum "$SECRETS"/* 10.*/root/etc/{heliofs/*,fstab}
    # A worker's short-lived child has the same command line, but another name.
    pgrep -lf '^/usr/bin/heliofs meta|^heliofs mount-worker' | grep -v heliofs-probe
}

check_security() {
    rejects TLS heliofs status helio://10.1.0.1 --token-file "$SECRETS/west.token"
    rejects token heliofs admin list token helio://10.1.0.1 --token-file "$SECRETS/photos.client-token" --tls-ca "$SECRETS/ca.pem"
    if grep -rF -f "$SECRETS/west.token" 10.*.9/root/etc 10.2.*/root/etc; then fail "a cluster token has left its nodes"; fi
    if grep -raF WEST-SECRET 10.*/root/var/lib/heliofs; then fail "a node's disk has the bucket's credentials"; fi
    rejects 'not this host' on 10.1.0.9 heliofs init node - <"$SECRETS/west-10.1.0.1.node"
    rejects 'another seal key' on 10.1.0.1 heliofs init node - --force <"$SECRETS/east-10.2.0.1.node"
    rejects 'not empty' on 10.1.0.9 heliofs init mount - /etc <"$SECRETS/west-photos.client"
    on 10.1.0.9 grep -q needs-source /etc/fstab
    rejects 'another entry' on 10.1.0.9 heliofs init mount - /photos <"$SECRETS/east-photos.client"

    # An unrelated volume of the same name must not get the same secret.
    heliofs init cluster staging 10.1.0.9 --dir "$SECRETS"
    on 10.1.0.9 heliofs init node - <"$SECRETS/staging-10.1.0.9.node"
    as staging format helio://10.1.0.9/photos --storage file --bucket "$WORK/shared/staging" --no-backup
    rejects 'another volume' heliofs init client photos staging --dir "$SECRETS"
}

has_three_voters() { [[ $(as "$1" raft status "helio://$2" --json | grep -c '"voter": true') == 3 ]]; }

check_later_changes() {
    # A node loses its disk, and comes back with a renewed certificate.
    on 10.1.0.2 'systemctl stop heliofs-meta@node; rm -r /var/lib/heliofs /etc/heliofs'
    heliofs cert renew "$SECRETS/10.1.0.2.pem"
    heliofs init cluster west 10.1.0.{1,2,3} --dir "$SECRETS"
    on 10.1.0.2 heliofs init node - <"$SECRETS/west-10.1.0.2.node"
    cmp "$SECRETS/10.1.0.2.pem" 10.1.0.2/root/etc/heliofs/node.pem
    await has_three_voters west 10.1.0.2

    heliofs init client photos west --name guest --read-only --dir "$SECRETS"
    rejects 'other rights' heliofs init client photos west --name guest --dir "$SECRETS"
    as west admin delete token helio://10.1.0.1 guest
    rejects revoked heliofs init client photos west --name guest --read-only --dir "$SECRETS"
    heliofs init client photos west east --name visitor --dir "$SECRETS"
    heliofs init client photos west --name western --dir "$SECRETS"
    as west admin delete token helio://10.1.0.1 visitor
    as east admin delete token helio://10.2.0.1 visitor
}

check_reboots_and_promotion() {
    on 10.1.0.9 "head -c 5M /dev/urandom | tee $WORK/shared/data >/photos/data"
    restart 10.1.0.1
    restart 10.2.0.9
    as east mirror wait helio://10.2.0.1/photos "$(as west mirror token helio://10.1.0.1/photos)" --data --timeout 120s
    on 10.2.0.9 cmp /photos/data "$WORK/shared/data"
    as east mirror promote helio://10.2.0.1/photos --dry-run --source-token-file "$SECRETS/west.token"

    local host
    for host in 10.1.0.{1,2,3}; do on "$host" systemctl stop heliofs-meta@node; done
    as east mirror promote helio://10.2.0.1/photos --force --i-know-the-source-is-dead
    for host in 10.{1,2}.0.9; do await on "$host" "echo $host >/photos/$host && sync /photos/$host"; done
    on 10.1.0.9 grep 10.2.0.9 /photos/10.2.0.9
    on 10.2.0.9 grep 10.1.0.9 /photos/10.1.0.9
    for host in 10.1.0.{1,2,3}; do on "$host" systemctl start --no-block heliofs-meta@node; done
    await as west admin list token helio://10.1.0.1
    as east fsck helio://10.2.0.1/photos --level data
}

lose() { on "$1" 'systemctl stop heliofs-meta@node; rm -r /var/lib/heliofs'; }
prepare_east() { heliofs init cluster east 10.2.0.{1,2,3} --mirror-of west --dir "$SECRETS"; }

check_loss() {
    # Only a source that is down excuses the check of the mirror's token.
    cp "$SECRETS/west.token" present-token
    cp "$SECRETS/east.token" "$SECRETS/west.token"
    rejects 'rejected the token' prepare_east
    cp present-token "$SECRETS/west.token"
    lose 10.1.0.1
    lose 10.1.0.2
    [[ $(prepare_east) == *'cannot check the replication token at west'* ]]
    lose 10.1.0.3
    rejects 'this node is set up' on 10.2.0.1 heliofs init node - <"$SECRETS/east-10.2.0.1.node"

    # Clients of the lost region move with the secret that they have.
    cp "$SECRETS/western.client-token" western-token
    rejects western.client-token.issued heliofs init client photos east --name western --dir "$SECRETS"
    rm "$SECRETS/western.client-token.issued"
    heliofs init client photos east --name western --dir "$SECRETS"
    heliofs status helio://10.2.0.1/photos --token-file western-token --tls-ca "$SECRETS/ca.pem" --json >/dev/null
}

check_rebuild() {
    local node
    heliofs init cluster west 10.1.0.{1,2,3} --mirror-of east --force --dir "$SECRETS"
    for node in 10.1.0.{1,2,3}; do on "$node" heliofs init node - --force <"$SECRETS/west-$node.node"; done
    heliofs init client photos west east --dir "$SECRETS"
    # The rebuilt region has forgotten both revocations, and only one of them is known in the east.
    rejects 'revoked at east' heliofs init client photos west --name visitor --dir "$SECRETS"
    cp "$SECRETS/guest.client-token" revoked-token
    [[ $(heliofs init client photos west --name guest --read-only --dir "$SECRETS") == *'guest has a new secret'* ]]
    heliofs status helio://10.1.0.1/photos --token-file "$SECRETS/guest.client-token" --tls-ca "$SECRETS/ca.pem" --json >/dev/null
    rejects token heliofs status helio://10.1.0.1/photos --token-file revoked-token --tls-ca "$SECRETS/ca.pem"
    prepare_east
    on 10.2.0.1 heliofs init node - <"$SECRETS/east-10.2.0.1.node"
    on 10.1.0.9 "umount --force /photos; mount /photos; cmp /photos/data $WORK/shared/data"
}

follow_the_page() {
    SECRETS=$HOME/heliofs-secrets
    start_object_store
    start_machines
    await curl --silent --cacert store/ca.pem https://s3.west.example
    run_page
    fingerprint >before
    (
        # shellcheck disable=SC2317
        heliofs() { if [[ $1 == format ]]; then rejects 'already has a volume' command heliofs "$@"; else command heliofs "$@"; fi; }
        run_page
    )
    fingerprint | diff before -
    check_security
    check_later_changes
    check_reboots_and_promotion
    check_loss
    check_rebuild
}
