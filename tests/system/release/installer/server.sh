#!/bin/sh
# Precedes each of the other scripts. Serves links to the files of the working directory, from /tmp/release.
set -eux
ip link set lo up
rm -rf /tmp/release
mkdir /tmp/release
ln -s "$PWD"/* /tmp/release
cd /tmp
cp release/install.sh .
busybox httpd -p 127.0.0.1:8000 -h /tmp/release >/dev/null 2>&1
export MESH_RELEASE_URL=http://127.0.0.1:8000

# fails TEXT COMMAND...
fails() {
    text=$1
    shift
    if output=$("$@" 2>&1); then
        return 1
    fi
    echo "$output" | grep -- "$text"
}

eventually() {
    for _ in $(seq 120); do
        ! "$@" || return 0
        sleep 0.5
    done
    return 1
}
