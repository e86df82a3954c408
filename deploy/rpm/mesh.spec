# deploy/release defines mesh_version and mesh_license. mesh_root has the files of the Debian package, and mesh_scripts its scripts.
Name: mesh
Version: %{mesh_version}
Release: 1
Summary: Reverse tunnels over QUIC, to reach services behind NAT
License: Apache-2.0
AutoReqProv: no
Requires(pre): /usr/bin/ln
Requires(post): /usr/bin/systemd-sysusers, /usr/bin/cmp
# For mesh-upgrade. Debian always has these programs.
Requires: /usr/bin/cmp, /usr/bin/find, /usr/bin/flock, /usr/bin/grep, /usr/bin/xargs
Recommends: ca-certificates
Suggests: nftables, passt

# The binary stays that of the archive, and the same files give the same package.
%global __os_install_post %{nil}
%global _build_id_links none
%global _buildhost localhost
%global clamp_mtime_to_source_date_epoch 1
%global use_source_date_epoch_as_buildtime 1
%global _binary_payload w6.xzdio

%description
An agent runs beside the services and dials out to proxies. Users reach the
services through any proxy, by host name or at a forwarded TCP port.

%install
cp -a "%{mesh_root}/usr" "%{buildroot}"
cd "%{buildroot}/usr/share"
# Debian's `copyright` refers to a licence text that only Debian has.
rm -r lintian doc/mesh/copyright
install -D -m 644 -t licenses/mesh "%{mesh_license}" doc/mesh/THIRD-PARTY-LICENSES.gz
[ ! -d zsh/vendor-completions ] || mv zsh/vendor-completions zsh/site-functions

%files
/usr/bin/*
/usr/lib/mesh
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
/usr/share/apparmor/extra-profiles/*
/usr/share/bash-completion/completions/*
/usr/share/doc/mesh
/usr/share/fish/vendor_completions.d/*
%license /usr/share/licenses/mesh
/usr/share/man/man1/*
/usr/share/mesh
/usr/share/zsh/site-functions/*

%pre
set -- install
%include %{mesh_scripts}/preinst

%post
set -- configure
%include %{mesh_scripts}/postinst

# An upgrade also runs the last two scripts, with the number of versions that remain.
%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{mesh_scripts}/prerm

%postun
set -- remove
%include %{mesh_scripts}/postrm
