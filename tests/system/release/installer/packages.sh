#!/bin/sh
for _ in 1 2; do
    curl -fsS "$MESH_RELEASE_URL/install.sh" | sh
done
dpkg-query --search /usr/lib/mesh/node
dpkg --purge mesh
userdel mesh

# Makes this a host of RPM, whose database has the programs that are already here.
rm /usr/bin/apt-get
printf '%s\n' 'Name: rpm' 'Version: 1' 'Release: 1' 'Summary: Base' 'License: MIT' \
    'Provides: /bin/sh, /usr/bin/cmp, /usr/bin/find, /usr/bin/flock, /usr/bin/grep, /usr/bin/ln, /usr/bin/xargs' \
    'Provides: /usr/bin/systemd-sysusers, system-release' %description %files >base.spec
rpmbuild -bb --quiet --define '_topdir /tmp/base' base.spec
rpm --install base/RPMS/*/*.rpm
for _ in 1 2; do
    curl -fsS "$MESH_RELEASE_URL/install.sh" | sh
done
rpm --verify mesh
rpm --query --licensefiles mesh | grep -x /usr/share/licenses/mesh/LICENSE
grep 'Apache License' /usr/share/licenses/mesh/LICENSE
mesh setup cluster 127.0.0.1 --cluster example.com
process=$(systemctl show -P MainPID mesh@proxy-1)

# This kernel has no SELinux, so its programs only record their arguments.
for program in selinuxenabled semodule restorecon chcon; do
    printf '#!/bin/sh\necho %s "$@" >>/var/log/selinux-calls\n' $program >/usr/sbin/$program
    chmod +x /usr/sbin/$program
done

# This runs the scripts of an upgrade.
rpm --reinstall release/*."$(uname -m)".rpm
[ "$(systemctl show -P MainPID mesh@proxy-1)" = "$process" ]
tar -xzf release/*-linux-"$(uname -m)".tar.gz
cmp mesh-*/mesh /usr/bin/mesh
fails 'the package mesh is installed' mesh-*/deploy/install mesh-*/mesh
# A different binary with the same behaviour. The installed one has its label already.
cp mesh-*/mesh new
echo >>new
mesh-upgrade new
cmp mesh-*/deploy/selinux/mesh.cil /usr/share/mesh/selinux/mesh.cil
rpm --erase mesh
grep -v selinuxenabled /var/log/selinux-calls >calls
diff calls - <<END
semodule --install /usr/share/mesh/selinux/mesh.cil
restorecon -R /usr/lib/mesh
chcon --type bin_t /usr/lib/mesh/node.next
semodule --remove mesh
END
fails inactive systemctl is-active mesh@proxy-1
[ ! -e /usr/lib/mesh ]
[ -f /etc/mesh/proxy-1.toml ]
