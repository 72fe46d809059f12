#!/bin/sh
# Installs heliofs from the folder that this script is in. Existing settings stay as they are.
# Usage: [PREFIX=/usr/local] [DESTDIR=] ./install.sh
set -eu
cd "$(dirname "$0")"
PREFIX=${PREFIX:-/usr/local}
DESTDIR=${DESTDIR:-}

put() { # MODE FILE PLACE
    install -D -m "$1" "$2" "$DESTDIR$3"
}

put 755 heliofs "$PREFIX/bin/heliofs"
put 755 restart-nodes "$PREFIX/lib/heliofs/restart-nodes"
put 644 sysusers.conf "$PREFIX/lib/sysusers.d/heliofs.conf"
put 644 LICENSE "$PREFIX/share/doc/heliofs/LICENSE"
for unit in systemd/*; do
    install -d "$DESTDIR$PREFIX/lib/systemd/system"
    sed "s|/usr/bin/|$PREFIX/bin/|" "$unit" >"$DESTDIR$PREFIX/lib/$(dirname "$unit")/system/$(basename "$unit")"
done
for file in monitoring/*; do
    put 644 "$file" "$PREFIX/share/heliofs/$file"
done

# mount(8) and umount(8) look for their helpers in /sbin alone.
install -d "$DESTDIR/sbin"
for helper in mount.heliofs mount.fuse.heliofs umount.fuse.heliofs; do
    ln -sf "$PREFIX/bin/heliofs" "$DESTDIR/sbin/$helper"
done

for page in share/man/man*/*; do
    put 644 "$page" "$PREFIX/$page"
    gzip -9nf "$DESTDIR$PREFIX/$page"
done
put 644 share/bash-completion/completions/heliofs.bash "$PREFIX/share/bash-completion/completions/heliofs"
put 644 share/fish/vendor_completions.d/heliofs.fish "$PREFIX/share/fish/vendor_completions.d/heliofs.fish"
# Debian's zsh reads another folder below /usr than below /usr/local.
case $PREFIX in
    /usr) put 644 share/zsh/site-functions/_heliofs /usr/share/zsh/vendor-completions/_heliofs ;;
    *) put 644 share/zsh/site-functions/_heliofs "$PREFIX/share/zsh/site-functions/_heliofs" ;;
esac

[ -e "$DESTDIR/etc/heliofs/node.toml" ] || put 644 etc/node.toml /etc/heliofs/node.toml
[ -e "$DESTDIR/etc/logrotate.d/heliofs" ] || put 644 etc/logrotate /etc/logrotate.d/heliofs

# For the units. A package does this when it is installed.
if [ -z "$DESTDIR" ] && [ -d /run/systemd/system ]; then
    systemd-sysusers "$PREFIX/lib/sysusers.d/heliofs.conf"
    systemctl daemon-reload
fi
