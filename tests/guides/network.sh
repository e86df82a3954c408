#!/usr/bin/env bash
# Turns an empty network namespace into the hosts' network, with DNS and an ACME server. Writes their keys to $1.
# The names below example.com lead to the address $2.
set -euo pipefail
cd "$1"
[[ -z $(ip route) ]]
ip link set lo up
ip link add name hosts up address 02:00:00:00:00:01 type bridge
for network in 203.0.113 198.51.100 10.0.0 10.0.1; do ip address add $network.1/24 dev hosts; done
echo 1 >/proc/sys/net/ipv4/ip_forward
for device in all hosts; do echo 0 >/proc/sys/net/ipv4/conf/$device/send_redirects; done

dnsmasq --conf-file=/dev/null --pid-file= --log-facility="$PWD/dns.log" --user=root --no-resolv --no-hosts \
    --addn-hosts="$PWD/hosts" --local=/#/ --address="/example.com/$2" \
    --address=/proxy-2.example.com/203.0.113.11 --address=/b.example.com/example.org/203.0.113.20 \
    --address=/id.example.com/203.0.113.30

# The clock of pebble cannot be moved, so its certificates outlast those of hosts whose clocks a test moves.
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 \
        -subj "/CN=$1" -keyout "$1.key" -out "$1.pem" "${@:2}"
}
certificate roots
names=$(printf 'DNS:%s,' example.com \*.{,apps.,share.,dev.}example.com)
certificate web -CA roots.pem -CAkey roots.key -addext basicConstraints=CA:FALSE \
    -addext "subjectAltName=${names}IP:203.0.113.1"
chmod 644 web.key
ssh-keygen -q -t ed25519 -N '' -f id_ed25519

cat >pebble.json <<END
{"pebble": {
    "listenAddress": "203.0.113.1:14000", "managementListenAddress": "203.0.113.1:15000",
    "certificate": "web.pem", "privateKey": "web.key", "tlsPort": 443, "certificateValidityPeriod": 63072000
}}
END
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -strict -config pebble.json -dnsserver 203.0.113.1:53 &
until curl --silent --fail --cacert roots.pem --output pebble.pem https://203.0.113.1:15000/roots/0; do
    kill -0 $!
    sleep 0.1
done
cat pebble.pem >>roots.pem
