# shellcheck shell=sh
# The first process of a machine, in new namespaces. It mounts the file systems and runs systemd.
#
# ROOT     the root directory, which survives reboots
# PACKAGE  the programs and units; see package.rs
# SHARE    a directory of all machines
# SWITCH   the network namespace with the bridge
# NAME, ADDRESS, MAC, PORT   the host name, and both ends of the network cable
set -eu

# /proc is still that of the host, so this is the process id by which the test enters the machine.
read -r pid _ < /proc/self/stat
echo "$pid" > "$ROOT.pid"

ip link add eth0 address "$MAC" type veth peer name "$PORT" netns "$SWITCH"
nsenter --net="$SWITCH" ip link set "$PORT" master switch up
ip address add "$ADDRESS/16" dev eth0
ip link set eth0 up

mount --bind "$ROOT" "$ROOT"
cd "$ROOT"
echo "$NAME" > etc/hostname
# An overlay without an upper directory is read-only.
mount -t overlay -o "lowerdir=$PACKAGE/usr:/usr" usr usr
# The units and generators of the host must not run.
mount --bind -o ro "$PACKAGE/units" usr/lib/systemd/system
mount -t tmpfs -o ro none usr/lib/systemd/system-generators
mount --bind "$SHARE" mnt/backups
mount -t tmpfs -o mode=755 run run
mount -t tmpfs tmp tmp
mount -t tmpfs -o mode=755 dev dev
for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
ln -s pts/ptmx dev/ptmx
# The settings of the kernel belong to the host, so they are read-only.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 cgroup sys/fs/cgroup
pivot_root . host
umount --lazy /host
mount --make-rshared /

# The test mounts data disks here, as a script of an operator would.
sh -e /etc/mount-disks

exec env -i container=cinderblock-test \
    "$(command -v setpriv)" --bounding-set=-sys_time,-sys_module,-sys_boot,-sys_rawio,-mknod \
    /usr/lib/systemd/systemd --unit=multi-user.target --log-target=journal
