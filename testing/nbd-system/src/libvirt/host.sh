#!/bin/sh
# Runs libvirtd in new mount, UTS and PID namespaces, until the standard input ends.
# Arguments: the /usr with libvirt and qemu, the host's directory, and its number.
set -eu
usr=$1 directory=$2 number=$3

hostname "host-$number"
mount -t overlay overlay -o "ro,lowerdir=$usr:/usr" /usr
cd "$directory"
mkdir -p drivers etc/libvirt run var/lib var/log var/cache

# The other drivers would manage the real machine's network and devices.
ln -s "$usr"/lib/*/libvirt/connection-driver/libvirt_driver_qemu.so drivers
printf '%s\n' root:x:0:0::/:/bin/sh libvirt-qemu:x:900:900::/:/bin/false > etc/passwd
printf '%s\n' root:x:0: libvirt-qemu:x:900: kvm:x:901: > etc/group
echo "127.0.0.1 localhost host-$number" > etc/hosts
echo "hosts: files" > etc/nsswitch.conf
cat > etc/libvirt/libvirtd.conf << END
host_uuid = "c1d00000-0000-4000-8000-00000000000$number"
unix_sock_dir = "/run"
auth_unix_rw = "none"
keepalive_interval = -1
END
cat > etc/libvirt/qemu.conf << END
user = "root"
group = "root"
security_driver = "none"
dynamic_ownership = 0
cgroup_controllers = []
namespaces = []
stdio_handler = "file"
END
for name in run var/lib var/log var/cache etc; do
    mount --bind "$name" "/$name"
done

LIBVIRT_DRIVER_DIR=$directory/drivers /usr/sbin/libvirtd &
# This shell is process 1. It reaps each qemu while it waits, and its exit ends all processes.
cat
exit
