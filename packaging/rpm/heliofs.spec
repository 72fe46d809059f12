# The RPM. packaging/package builds it from the files and the scripts of the Debian package.

# The files are final. In particular, the program keeps its function names for backtraces.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

# These make the package reproducible.
%global _buildhost heliofs.invalid
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: heliofs
Version: %{package_version}
Release: 1
Summary: POSIX file system on object storage
License: Apache-2.0
Requires: ca-certificates, fuse3

%description
The heliofs command runs metadata nodes, mounts, proxies and gateways, and
administers them. This package also contains systemd units and the helpers for
mount(8) and fstab.

%install
mkdir -p "%{buildroot}"
cd "%{buildroot}"
cp -al "%{staged}/." .
mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions
mv sbin usr/sbin
for helper in usr/sbin/*; do
    ln -sf ../bin/heliofs "$helper"
done

%post
# rpm passes the number of installed versions, while dpkg passes an action.
if [ "$1" = 1 ]; then set -- configure; else set -- configure earlier; fi
%include packaging/debian/postinst

%preun
if [ "$1" = 0 ]; then set -- remove; else set -- upgrade; fi
%include packaging/debian/prerm

%postun
if [ "$1" = 0 ]; then set -- purge; else set -- upgrade; fi
%include packaging/debian/postrm

%files
%dir /etc/heliofs
%config(noreplace) /etc/heliofs/node.toml
%config(noreplace) /etc/logrotate.d/heliofs
/usr/bin/heliofs
/usr/sbin/*
/usr/lib/heliofs
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/doc/heliofs
/usr/share/heliofs
/usr/share/man/man*/*
