# shellcheck shell=bash
step "attach without a device manager"
nbdctl attach "$NBD_EXPORT" --block-size 4096 2> /tmp/attach.log | grep "is $DEV"
grep -q "no device manager runs" /tmp/attach.log
start_manager --grow-interval 0s
grep -Eq '^VmLck:\s+[1-9]' "/proc/$MANAGER/status" || die "memory is not locked"

step "the device manager reads from the idle device"
idle=$(completed)
was_read() { [ "$(completed)" -gt "$idle" ]; }
wait_for was_read
mount_ext4
refuses 3 "is mounted" nbdctl detach "$DEV"

step "kill the load balancer, with requests in flight"
for round in 1 2; do
    used=$(balancer)
    start_fio
    mark "kill-$used"
    stop_fio "load balancer killed, round $round" 3000
    mark "start-$used"
done

step "read a snapshot while the volume is written"
cp /mnt/fio /tmp/fio.monday
# A frozen file system needs no replay of its journal.
fsfreeze --freeze /mnt
mark take-snapshot
fsfreeze --unfreeze /mnt
start_fio
nbdctl attach "$NBD_EXPORT@monday" --device /dev/nbd1
[ "$(blockdev --getro /dev/nbd1)" = 1 ]
mkdir /tmp/monday
mount -o ro,noload /dev/nbd1 /tmp/monday
cmp /tmp/data /tmp/monday/data
cmp /tmp/monday/fio /tmp/fio.monday
umount /tmp/monday
e2fsck -fn /dev/nbd1 > /tmp/e2fsck.log 2>&1 || die "e2fsck found damage in the snapshot"
stop_fio "snapshot read"
if cmp -s /mnt/fio /tmp/fio.monday; then die "the volume has not changed"; fi
check_idle_reads
nbdctl detach /dev/nbd1

step "kill the device manager"
before=$(reconnects)
start_fio
kill_manager
wait_for_io
start_manager --grow-interval 0s
stop_fio "device manager killed" 3000

step "grow on request"
mark grow-volume
nbdctl attach --grow "$DEV"
[ "$(size_of)" = $((192 << 20)) ]
resize2fs "$DEV"
[ "$(reconnects)" = "$before" ] || die "a working connection was replaced"

step "lose the connection while no device manager runs"
used=$(balancer)
start_fio
kill_manager
mark "kill-$used"
wait_for has_state reconnecting
start_manager --grow-interval 1s
stop_fio "both killed"

step "grow without a request"
mark grow-volume
has_grown() { [ "$(size_of)" = $((256 << 20)) ]; }
wait_for has_grown
resize2fs "$DEV"
fallocate -l 200M /mnt/large
check_ext4
dd if=/tmp/data of="$DEV" bs=1M seek=254 oflag=direct status=none
dd if="$DEV" bs=1M skip=254 iflag=direct status=none | cmp - /tmp/data

nbdctl detach --volume "$NBD_EXPORT"
wait_for is_free
[ "$(cat "/sys/block/$NAME/queue/io_timeout")" = 30000 ]
