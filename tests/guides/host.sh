#!/usr/bin/env bash
# Gives a booted machine its network, accounts and sshd: host.sh NAME ADDRESS USER
set -euo pipefail
# The commands below would damage a real host.
grep -qxz container=mesh-tests /proc/1/environ
systemctl is-system-running --wait || true

mkdir /fixtures
mount --bind /root/mesh /fixtures
mount -t tmpfs -o mode=700 tmpfs /root
mount -t tmpfs -o mode=755 tmpfs /home
install /fixtures/repository/tests/guides/apt-get /usr/local/bin

hostname "$1"
ip address add "$2/24" dev eth0
ip link set eth0 up
ip route add default via "${2%.*}.1"
rm -f /etc/hosts /etc/resolv.conf
printf '127.0.0.1 localhost\n%s %s\n' "$2" "$1" >/etc/hosts
echo 'nameserver 203.0.113.1' >/etc/resolv.conf
cp /fixtures/roots.pem /etc/ssl/certs/ca-certificates.crt

# Developer sessions need these devices, and set parameters of their own network namespace.
mkdir -p /dev/net /run/proc
rm -f /dev/net/tun /dev/fuse
mknod -m 666 /dev/net/tun c 10 200
mknod -m 666 /dev/fuse c 10 229
mount -t proc proc /run/proc
mount --bind /run/proc/sys/net /proc/sys/net

for user in root alice bob; do
    home=/home/$user
    [[ $user != root ]] || home=/root
    id $user || useradd --no-log-init --user-group --shell /bin/bash $user
    usermod --password '*' $user
    install -d -m 700 -o $user -g $user $home $home/.ssh "/run/user/$(id -u $user)"
    install -m 600 -o $user /fixtures/id_ed25519{,.pub} $home/.ssh
    install -m 600 -o $user /fixtures/id_ed25519.pub $home/.ssh/authorized_keys
    if [[ $user == "$3" ]]; then
        echo "export HOME=$home PWD=$home SHELL=/bin/bash XDG_RUNTIME_DIR=/run/user/$(id -u $user)" >/run/shell-state
        chown $user /run/shell-state
    fi
done
echo "$3 ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/guide

printf '%s\n' 'StrictHostKeyChecking accept-new' 'BatchMode yes' 'LogLevel ERROR' 'KexAlgorithms curve25519-sha256' \
    >/etc/ssh/ssh_config
printf '%s\n' 'HostKey /fixtures/id_ed25519' 'Subsystem sftp internal-sftp' >/etc/ssh/sshd_config
rm -f /run/nologin
systemctl start ssh
