#!/usr/bin/env bash
# Makes new namespaces into two hosts, and runs a command on the first: host.sh COMMAND...
#
# The first is the Windows machine. It has Wine, whose server creates the sockets of all its programs, and also the
# tests and their targets. The second is the network namespace `public`, for the proxies and the signer.
set -euo pipefail
work=$MESH_TEST_WORK
if (($$ != 1)); then
    echo "$0 changes the network and the mounts: run tests/windows/run instead" >&2
    exit 1
fi

mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
hostname laptop
printf '%s\n' '::1 localhost' '127.0.0.1 localhost laptop' '203.0.113.10 proxy.example.com id.example.com' >/run/hosts
echo 'nameserver 127.0.0.1' >/run/resolv.conf
mount --bind /run/hosts /etc/hosts
mount --bind /run/resolv.conf /etc/resolv.conf

ip netns add public
ip link add eth0 type veth peer eth0 netns public
ip address add 203.0.113.50/24 dev eth0
ip -netns public address add 203.0.113.10/24 dev eth0
for link in lo eth0; do
    ip link set $link up
    ip -netns public link set $link up
done

# squid reads its config as an unprivileged user.
chmod 711 "$work"
mkdir "$work"/{bin,home,tmp}
# Debian's Wine puts its socket there, and otherwise crashes if TMPDIR is set.
mkdir -p /run/user/0
ln -s "$MESH_TEST_NODE" "$work/bin/mesh"
cp tests/windows/wine.sh "$work/bin"
# The variables of the account, such as those of logins and of an HTTP proxy, must not reach the programs. This shell
# remains as the first process, which reaps the orphans of Wine.
env -i PATH="$work/bin:$PATH" HOME="$work/home" TMPDIR="$work/tmp" XDG_RUNTIME_DIR=/run/user/0 LC_ALL=C.UTF-8 \
    PYTHONPATH="$PYTHONPATH" STATE_DIRECTORY=/dev/null/state \
    WINEPREFIX="$work/prefix" WINEDEBUG="${WINEDEBUG:--all}" WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe=' \
    MESH_TEST_WORK="$work" MESH_TEST_WINE_ROOT="$MESH_TEST_WINE_ROOT" MESH_WINDOWS_BINARY="$MESH_WINDOWS_BINARY" "$@"
exit
