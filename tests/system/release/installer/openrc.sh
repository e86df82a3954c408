#!/bin/sh
# $0 is the boot: first or second. This host is its own nas.local, on a link that leads nowhere else.
ip link add lan type veth peer other
ip address add 192.0.2.7/24 dev lan
ip link set lan up
ip link set other up
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
printf '[server]\nhost-name=nas\nenable-dbus=no\nuse-ipv6=no\nallow-interfaces=lan\n' >avahi.conf
avahi-daemon --daemonize --no-chroot --file /tmp/avahi.conf
busybox httpd -p 192.0.2.7:80 -h /tmp/release >/dev/null 2>&1
# It answers "no such name" to the query for IPv6.
dnsmasq --conf-file=/dev/null --pid-file= --user=root --no-resolv --local=/#/ --address=/web.example.org/192.0.2.7 >/dev/null 2>&1
eventually getent ahosts nas.local

serves() {
    wget -q -O page "http://127.0.0.1:${1:-8080}/install.sh" && cmp page install.sh
}

if [ "$0" = first ]; then
    # Debian's own services would configure the kernel.
    rm -rf /etc/runlevels/*/* /etc/init.d/*
    ln -s busybox /usr/bin/wget
    mkdir work
    busybox mount -t tmpfs -o noexec tmpfs work
    wget -qO- "$MESH_RELEASE_URL/install.sh" | TMPDIR=/tmp/work busybox sh
    mesh certs init --cluster example.com
    mesh certs bundle proxy p1 --proxy 127.0.0.1 --output p1.join
    mesh certs bundle agent a1 --proxy 127.0.0.1 --output a1.join
    printf '%s\n' 'join = "p1.join"' '[[ingress]]' 'kind = "tcp"' 'listen = "127.0.0.1:8080"' 'agent = "a1"' \
        'target = "service:nas"' '[[ingress]]' 'kind = "tcp"' 'listen = "127.0.0.1:8081"' 'agent = "a1"' \
        'target = "service:web"' >p1.toml
fi
mesh --config p1.toml >p1.log 2>&1 &
mkdir /run/openrc
touch /run/openrc/softlevel
openrc default

if [ "$0" = second ]; then
    eventually serves
    rc-service mesh.a1 stop
    tail /var/lib/mesh/a1/mesh.log | grep left
    exit
fi
agent() {
    cat /run/openrc/options/mesh.a1/child_pid
}
# The wizard checks the proxy, which is the only node so far.
eventually mesh status
mesh setup agent a1.join --allow 127.0.0.1:22 --dir by-hand
mesh --config by-hand/a1.toml >by-hand.log 2>&1 &
eventually mesh status --admin "unix:$PWD/by-hand/state/a1/admin.sock"
fails 'is in use' mesh setup agent a1.join --allow 127.0.0.1:22
kill $!
wait $!
chmod 700 /usr/lib/mesh/node
fails 'it is not running' mesh setup agent a1.join --allow 127.0.0.1:22
chmod 755 /usr/lib/mesh/node

mesh setup agent a1.join --allow 127.0.0.1:22 >setup.log
grep 'starts at boot' setup.log
process=$(agent)
[ "$(stat -c %U "/proc/$process")" = mesh ]
echo '# mine' >>/etc/init.d/mesh.a1
mesh setup agent a1.join --allow 127.0.0.1:22
mesh setup allow nas=nas.local:80
mesh setup allow web=web.example.org:80
rc-service mesh.a1 reload
eventually serves
eventually serves 8081
[ "$(agent)" = "$process" ]

sh install.sh
mesh setup agent a1.join --allow 127.0.0.1:23 --replace
[ "$(agent)" != "$process" ]
grep mine /etc/init.d/mesh.a1
kill -KILL "$(agent)"
eventually serves
