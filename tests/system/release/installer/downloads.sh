#!/bin/sh
mkdir bin work
echo earlier >bin/mesh
export MESH_INSTALL_DIR=/tmp/bin TMPDIR=/tmp/work

is_unchanged() {
    [ "$(cat bin/mesh) $(ls -A bin) $(ls -A work)" = 'earlier mesh ' ]
}

for lines in $(seq $(($(wc -l <install.sh) - 1))); do
    head -n "$lines" install.sh | sh 2>/dev/null || :
done
for file in release/SHA256SUMS release/*-linux-"$(uname -m)".tar.gz; do
    mv "$file" whole
    fails 'cannot download' sh install.sh
    head -c 100 whole >"$file"
    fails 'nothing was changed' sh install.sh
    mv whole "$file"
done
is_unchanged
for full in bin work; do
    mount -t tmpfs -o size=1m tmpfs $full
    echo earlier >bin/mesh
    fails 'nothing was changed' sh install.sh
    is_unchanged
    umount $full
done

# Without root, with checksums that Windows has saved, and over a program that runs.
sed -i 's/$/\r/' release/SHA256SUMS
chown nobody bin work
install -m 755 /bin/sleep bin/mesh
bin/mesh 600 >/dev/null 2>&1 &
setpriv --reuid nobody --clear-groups sh install.sh
bin/mesh --version | grep ^mesh
ln -sf /bin/true bin/mesh
fails 'another installation' sh install.sh

# Hosts on which deploy/install cannot work get only the program.
unset MESH_INSTALL_DIR
rm /usr/bin/apt-get /usr/bin/systemd-sysusers
sh install.sh | grep 'as /usr/local/bin/mesh'
rm /usr/bin/install
sh install.sh | grep 'as /usr/bin/mesh'
