#!/bin/sh
# The listed files do not exist, so the error names the chosen one.
rm release/*
for end in -linux-arm -linux-aarch64 -linux-x86_64 -macos-aarch64 -macos-x86_64; do
    printf '%064d  mesh-1%s.tar.gz\n' 0 $end
done >release/SHA256SUMS
printf '%064d  mesh_1_%s.deb\n' 0 arm64 0 armhf >>release/SHA256SUMS
mkdir bin
while read -r system cpu debian expected; do
    echo "[ \$1 = -s ] && echo $system || echo $cpu" >bin/uname
    echo "echo $debian" >bin/dpkg
    chmod +x bin/*
    fails "$expected" env PATH="/tmp/bin:$PATH" sh install.sh
done <<END
Linux aarch64 arm64 mesh_1_arm64.deb
Linux armv7l armhf mesh_1_armhf.deb
Linux aarch64 armhf mesh-1-linux-aarch64.tar.gz
Linux aarch64 none mesh-1-linux-aarch64.tar.gz
Linux armv6l armel mesh-1-linux-arm.tar.gz
Linux x86_64 i386 mesh-1-linux-x86_64.tar.gz
Linux x86_64 amd64 lists no mesh._amd64.deb
Linux armv5tel armel build it from source
Darwin arm64 none mesh-1-macos-aarch64.tar.gz
FreeBSD amd64 none is for Linux and macOS
END
