#!/bin/sh
# Runs each command of the units, of mesh-upgrade and of the package's scripts.
set -eux
[ ! -e /usr/bin/kill ]
[ ! -e /run/dbus ]

mesh setup cluster 127.0.0.1 --cluster example.com >output
grep 'user:admin reaches signer' output
mesh certs bundle agent a1 --proxy 127.0.0.1 |
    mesh setup agent - --service metrics=127.0.0.1:7481 --admin-port 7482 --metrics-port 7483
systemctl is-active mesh-signer
systemctl reload mesh@proxy-1 mesh@a1

# A different binary with the same behaviour.
cp /usr/lib/mesh/node new
echo >>new
mesh-upgrade new
cmp new "/proc/$(systemctl show -P MainPID mesh@a1)/exe"
dpkg --install mesh.deb
mesh-upgrade /usr/lib/mesh/node
mesh-upgrade --back
cmp new "/proc/$(systemctl show -P MainPID mesh@a1)/exe"

# Only this failure reads the journal.
cat >broken <<'END'
#!/bin/sh
case $1 in --version | config) exec /usr/lib/mesh/node.former "$@" ;; esac
echo no luck >&2
exit 1
END
if mesh-upgrade broken >output 2>&1; then
    exit 1
fi
grep 'no luck' output

dpkg --purge mesh
[ ! -e /usr/lib/mesh ]
