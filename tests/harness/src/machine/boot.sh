# Boots systemd in new namespaces, on an overlay of this host's files. $1 is a directory for mounts, $2 the name of a
# new control group, and $3 the directory to mount at /root/mesh. The files in the optional directory $4 cover those
# of the host. The optional directory $5 is the root file system in place of the host's.
set -eu
case $0 in
outside)
    # The new group becomes the root of the control groups in the namespace, because systemd manages all groups that it
    # finds.
    mount --make-rprivate /
    mkdir "$1/groups"
    mount -t cgroup2 cgroup2 "$1/groups"
    mkdir "$1/groups/$2"
    echo $$ >"$1/groups/$2/cgroup.procs"
    exec unshare --fork --kill-child --mount --pid --net --uts --ipc --cgroup \
        sh -c "$BOOT" inside "$@"
    ;;
esac

mount -t tmpfs tmpfs "$1"
mkdir "$1/changed" "$1/work" "$1/root"
mount -t overlay overlay -o "lowerdir=${4:+$4:}${5:-/},upperdir=$1/changed,workdir=$1/work" "$1/root"
mkdir -p "$1/root/root/mesh"
mount --bind "$3" "$1/root/root/mesh"
cd "$1/root"

mount -t proc proc proc
# Kernel parameters belong to the host, and are therefore read-only.
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for device in null zero full random urandom tty; do
    touch "$1/$device"
    mount --bind "/dev/$device" "$1/$device"
done
mount -t tmpfs tmpfs dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --move "$1/$device" "dev/$device"
done
mount -t tmpfs tmpfs run
mount -t tmpfs -o mode=1777 tmpfs tmp

# Start none of the host's services, and ignore its configs of the mesh.
rm -rf etc/systemd/system/*.wants etc/mesh
# These translate the disks, terminals and init scripts of the host, again at each reload of systemd.
rm -rf usr/lib/systemd/system-generators
# Kernel modules also belong to the host.
ln -sf /dev/null etc/systemd/system/systemd-modules-load.service
ip link set lo up
mkdir old
pivot_root . old
umount -l old
rmdir old
exec env -i container=mesh-tests PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    "$(command -v /lib/systemd/systemd /usr/lib/systemd/systemd | head -n 1)" --system --unit=basic.target
