# shellcheck shell=bash
# A cluster of one node runs in the guest. The file /tmp/disk is its disk.
export NBDCTL_SERVER=127.0.0.1:8090 NBDCTL_NBD=127.0.0.1:11001 DM_DISABLE_UDEV=1
cat > /tmp/cluster.toml << END
name = "guest"
shards = [{ replicas = ["a"] }]
[[nodes]]
name = "a"
nbd = "$NBDCTL_NBD"
grpc = "127.0.0.1:11002"
http = "127.0.0.1:11003"
END
REPLICA=(nbdctl service nbd-replica --cluster /tmp/cluster.toml --node a --data-dir /mnt/crypt/data
    --log-segment-bytes 4MiB --log-bytes-max 24MiB --checkpoint-log-bytes 4MiB
    --log-retention-bytes 4MiB --log-cache-bytes 8MiB --require-encrypted-disk)
reports_yes() { nbdctl node list &> /tmp/nodes.log && grep -q '^a .* yes *$' /tmp/nodes.log; }
start_node() { "${REPLICA[@]}" &>> /tmp/node.log & NODE_PID=$!; wait_for reports_yes; }
stop_node() { kill "$NODE_PID"; wait "$NODE_PID"; }
is_refused() {
    find /mnt > /tmp/files
    refuses 75 require-encrypted-disk timeout 60 "${REPLICA[@]}"
    find /mnt | diff /tmp/files - || die "the node has created files"
}
new_disk() { truncate -s "$2" "$1"; losetup --find --show "$1"; }

modprobe loop
DISK=$(new_disk /tmp/disk 1G) ROOT=$(new_disk /tmp/root 16M) SPARE=$(new_disk /tmp/spare 16M)
mkfs.ext4 -q "$ROOT"
mount "$ROOT" /mnt
mkdir /mnt/crypt
nbdctl service nbd-control --cluster /tmp/cluster.toml --http $NBDCTL_SERVER &> /tmp/control.log &

step "a node starts on an open disk"
format_by_hand "$KEY" "$DISK"
with_key "$KEY" open "$DISK" disk
mkfs.ext4 -q -b 4096 -N 1024 -J size=4 /dev/mapper/disk
mount /dev/mapper/disk /mnt/crypt
start_node
TEXT=$(random_text)
wait_for nbdctl volume create plain --size 1MiB
echo "$TEXT" | nbdcopy - "nbd://$NBDCTL_NBD/plain"
truncate -s 4M /tmp/volume
format_by_hand "$KEY" /tmp/volume
DEV=/tmp/volume opened "$KEY" dd if=/tmp/cluster.toml of=/dev/mapper/manual conv=fsync status=none
nbdctl import /tmp/volume encrypted --create --format raw
stop_node
grep -rqF "$TEXT" /mnt/crypt

step "cryptsetup opens an encrypted volume from the data directory"
nbdctl export --data-dir /mnt/crypt/data encrypted /tmp/exported
DEV=/tmp/exported opened "$KEY" cmp -n 100 /tmp/cluster.toml /dev/mapper/manual

step "the locked disk reveals nothing, and its empty mount point is no new disk"
umount /mnt/crypt
crypt close disk
if LC_ALL=C grep -qF "$TEXT" /tmp/disk; then die "the disk has plain text"; fi
is_refused

step "a file system without a device is refused"
mount -t tmpfs tmpfs /mnt/crypt
is_refused
umount /mnt/crypt

step "a logical volume counts only if all its disks are encrypted"
with_key "$KEY" open "$DISK" disk
sectors=$(blockdev --getsz /dev/mapper/disk)
table="0 $sectors linear /dev/mapper/disk 0"
printf '%s\n' "$table" "$sectors 2048 linear $SPARE 0" | dmsetup create logical
mount /dev/mapper/logical /mnt/crypt
is_refused
umount /mnt/crypt
dmsetup remove logical
dmsetup create logical --table "$table"
mount /dev/mapper/logical /mnt/crypt
start_node
nbdctl export plain /tmp/plain
grep -qF "$TEXT" /tmp/plain
stop_node
