# shellcheck shell=bash
P=/run/pods
timed() { local start; start=$(now_ms); "${@:2}"; result "$1: $(($(now_ms) - start)) ms"; }
start_driver --nbd "$SERVER0"

use ext4
# The zeroes of an encrypted file system take space. The benchmark of encryption has that bound.
if [ -z "${ENCRYPTED:-}" ]; then
    step "a large volume is formatted without filling it"
    create large $((1 << 20))
    timed "stage of a new ext4 volume of 1 TiB" stage large
    unstage large
    timed "stage of a used one" stage large
    unstage large
    [ "$(allocated large)" -lt $((128 * MIB)) ] || die "the format took $(allocated large) bytes"
    delete large
fi

step "claims are created and deleted together"
together "${CLAIMS:?}" create delete
check_nothing_remains

step "a claim is published, grown and restored"
create db 32
stage db
stage db
publish db $P/db
publish db "$P/a reader" true
already_exists "other settings" publish db $P/db true
cp /tmp/data $P/db/data
cmp /tmp/data "$P/a reader/data"
findmnt -no VFS-OPTIONS "$P/a reader" | grep -q '^ro,nosuid'
unpublish db "$P/a reader"
has_stats db $P/db INODES
grow db 64 $P/db
has_mib $P/db 50
sync
dd if=/tmp/data of=$P/db/late bs=1M conv=fsync status=none
call Controller/CreateSnapshot "name: 'monday' source_$(id_of db)"
create restored 128 "snapshot { snapshot_id: 'kubernetes/db@monday' }"
# The file is only in the journal of the snapshot.
use ext4 MULTI_NODE_READER_ONLY
stage restored
cmp /tmp/data /run/a/restored/globalmount/late
[ "$(blockdev --getro "$(device_of /run/a/restored/globalmount)")" = 1 ]
unstage restored
use ext4 SINGLE_NODE_SINGLE_WRITER
stage restored
publish restored $P/restored
failed_precondition "still mounted" publish restored $P/second
cmp /tmp/data $P/restored/data
has_mib $P/restored 100
unpublish restored $P/restored
# A monitoring pod with the machine's root directory has such a copy of all mounts.
unshare --mount sh -c 'touch /tmp/copied; exec sleep 600' &
monitor=$!
wait_for test -e /tmp/copied
unstage restored
kill $monitor
use xfs
failed_precondition "has the file system ext4" stage restored

step "a clone of XFS joins its source on one machine"
create xfs 1
stage xfs
cp /tmp/data /run/a/xfs/globalmount/data
sync
create clone 500 "volume { $(id_of xfs) }"
use xfs MULTI_NODE_READER_ONLY
stage clone
cmp /tmp/data /run/a/clone/globalmount/data
unstage clone
use xfs
stage clone
stage clone
cmp /tmp/data /run/a/clone/globalmount/data
has_mib /run/a/clone/globalmount 400
unstage clone

step "the next pod gets a new mount after the file system has stopped"
publish xfs $P/xfs
xfs_io -x -c shutdown $P/xfs
has_stats xfs $P/xfs "stopped the file system"
for _ in 1 2; do failed_precondition "has failed: delete" publish xfs $P/second; done
unpublish xfs $P/xfs
publish xfs $P/second
cmp /tmp/data $P/second/data
unpublish xfs $P/second
unstage xfs

step "a raw device grows, and its data is never formatted"
use block
create raw 16
stage raw
publish raw $P/raw
publish raw $P/reader true
grow raw 8192 $P/raw
dd if=/tmp/data of=$P/raw bs=512 count=1 seek=$((6000 << 11)) oflag=direct status=none
refuses 1 "not permitted" dd if=/tmp/data of=$P/reader bs=512 count=1 oflag=direct
cmp -n 512 /tmp/data $P/reader 0 6000M
failed_precondition "still mounted" unstage raw
unpublish raw $P/raw
unpublish raw $P/reader
unstage raw
use ext4
failed_precondition "has data" stage raw

step "the driver and the device manager are replaced under load"
DEV=$(device_of $P/db)
export NAME=${DEV##*/}
mount --bind $P/db /mnt
dd if=/dev/zero of=/mnt/fio bs=1M count=4 conv=fsync status=none
start_fio
earlier=$(reconnects)
kill_driver
kill_manager
wait_for_io
start_manager
start_driver --nbd "$SERVER0"
stage db
publish db $P/db
stop_fio "node pod replaced"
[ "$(reconnects)" = "$earlier" ] || die "the device lost its connection"
umount /mnt
sync

step "a second machine is refused"
on b
start_manager
start_driver --nbd "$SERVER1" --retry-for 0s
failed_precondition writer stage db
kill_driver

step "a machine that is cut off loses the claim"
start_driver --nbd "$SERVER1"
use ext4
mark freeze-0
dd if=/dev/zero of=$P/db/data bs=4k count=1 conv=notrunc oflag=direct 2> /tmp/late.log &
late=$!
timed "stage after the loss of a machine" wait_for stage db
mark thaw-0
if wait $late; then die "the lost machine has written"; fi
cmp /tmp/data /run/b/db/globalmount/data
unstage db
on a
wait_for has_stats db $P/db "requests fail"
failed_precondition "has failed: delete" publish db $P/second
unpublish db $P/db
publish db $P/second
cmp /tmp/data $P/second/data
unpublish db $P/second
unstage db

for claim in db restored xfs clone raw; do delete $claim; done
call Controller/DeleteSnapshot "snapshot_id: 'kubernetes/db@monday'"
check_nothing_remains
