#!/bin/sh
# The setup Job. Its arguments describe the bucket, and every step can be repeated.
set -eu

exists() { heliofs admin show "$1" "$META" "$2" >/dev/null 2>&1; }

until heliofs admin list volume "$META" >/dev/null; do sleep 2; done

if [ -z "$SOURCE" ]; then
    # `format` rejects a bucket that has another volume's objects, so it never hides a lost cluster.
    exists volume "$VOLUME" || heliofs format "$META" "$VOLUME" "$@"
else
    until heliofs config "$META" "$VOLUME" >/dev/null; do
        heliofs mirror status "$META"
        sleep 2
    done
    # Only a mirror that still reads from the source's bucket lacks a replica bucket.
    status=$(heliofs mirror status "$META" "$VOLUME" --json)
    case $BUCKET:$status in
        ?*:*'"bucket": null'*) heliofs mirror bucket "$META" "$VOLUME" "$@" ;;
    esac
fi

# A changed token is registered beside the former one, which running mounts may still use.
name=kubernetes
if exists token $name; then name=kubernetes-$(date -u +%Y%m%d-%H%M%S); fi
# The second command prints the token, so only its errors are shown.
heliofs config "$META" "$VOLUME" --token-file /etc/heliofs/client-token >/dev/null 2>&1 ||
    heliofs admin create token "$META" "$VOLUME" --name "$name" --secret-file /etc/heliofs/client-token >/dev/null 2>/tmp/error ||
    { grep '^error:\|^hint:' /tmp/error >&2; exit 1; }

if [ -z "$PROXIES" ]; then
    if exists volume-proxy-group "$VOLUME/kubernetes"; then
        heliofs admin delete volume-proxy-group "$META" "$VOLUME/kubernetes"
    fi
else
    if exists proxy-group kubernetes; then
        heliofs admin update proxy-group "$META" kubernetes --addresses "$PROXIES"
    else
        heliofs admin create proxy-group "$META" --code kubernetes --addresses "$PROXIES"
    fi
    exists volume-proxy-group "$VOLUME/kubernetes" ||
        heliofs admin create volume-proxy-group "$META" --volume "$VOLUME" --proxy-group kubernetes
fi

# Clients get the bucket's credentials from the cluster, so a changed Secret must be stored there.
if [ -n "$BUCKET" ] && [ -n "${HELIOFS_SECRET_KEY-}" ]; then
    (umask 077 && printf %s "$HELIOFS_SECRET_KEY" >/tmp/secret-key)
    heliofs config "$META" "$VOLUME" --secret-key-file /tmp/secret-key >/dev/null
fi
