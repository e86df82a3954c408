# Turns a new mount namespace into a host whose changes stay in memory: host.sh EMPTY_DIR SHARED_DIR BINARY
set -eu
mount -t tmpfs host "$1"
cd "$1"
mkdir changes work root
mount -t overlay host -o lowerdir=/,upperdir=changes,workdir=work root
cd root
mkdir -p shared old dev/net home/dev
mount --bind "$2" shared
touch usr/local/bin/mesh
mount --bind "$3" usr/local/bin/mesh
[ -z "${MESH_TEST_PASTA-}" ] || { rm -f usr/bin/pasta usr/bin/pasta.avx2; cp "$MESH_TEST_PASTA" usr/bin/pasta; }
for dir in proc sys dev; do mount --rbind /$dir $dir; done
mount -t tmpfs host tmp
for dir in run dev/net dev/shm; do mount -t tmpfs -o mode=755 host $dir; done
chmod 1777 dev/shm
mknod -m 666 dev/net/tun c 10 200
mknod -m 666 ../fuse c 10 229
mount --bind ../fuse dev/fuse
pivot_root . old
cd /
umount -l old
rm -f /etc/hosts /etc/resolv.conf
printf '127.0.0.1 localhost\n10.99.0.9 printer' >/etc/hosts
printf 'nameserver 127.0.0.53\noptions timeout:1 attempts:1\n' >/etc/resolv.conf
echo 'dev:x:2001:2001::/home/dev:/bin/sh' >>/etc/passwd
chown 2001:2001 /home/dev
echo booted
exec sleep infinity
