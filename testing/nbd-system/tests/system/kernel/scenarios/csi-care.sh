# shellcheck shell=bash
# What the driver does for claims without a call, and what it reports about them.
P=/run/pods
start_a() { start_driver --nbd "$SERVER0" --http 127.0.0.1:9819 "$@"; }
# reports PATH PATTERN
reports() {
    { printf 'GET %s HTTP/1.0\r\n\r\n' "$1" >&3; cat <&3; } 3<> /dev/tcp/127.0.0.1/9819 \
        > /tmp/http.log && grep -q "$2" /tmp/http.log
}
has_at_most() { [ "$(allocated "$1")" -le "$2" ]; }

step "a container names what it lacks, and mounts its own /dev"
refuses 1 "network namespace" unshare --net nbd-attach --state-dir /run/container
cat > /tmp/container << 'END'
#!/bin/sh
exec unshare --mount sh -ec 'mount -t tmpfs copy /dev; mknod /dev/null c 1 3; exec "$@"' sh "$@"
END
chmod +x /tmp/container
WRAPPER=/tmp/container start_a
use ext4
create db 2048
failed_precondition "only a copy" stage db
kill_driver
WRAPPER=/tmp/container start_a --mount-dev
stage db
unstage db
call Node/NodeGetInfo ""
[[ $ANSWER != *topology* ]]
kill_driver

step "the machine has a topology, a mark, and a report with its pods"
start_a --topology
call Node/NodeGetInfo ""
[[ $ANSWER = *cinderblock.csi/node* ]]
POD=/run/kubelet/pods/first/volumes/kubernetes.io~csi/db/mount
stage db
publish db $POD
DEV=$(device_of $POD)
grep -q ^dc4c8601ec8c "/sys/block/${DEV##*/}/backend"
wait_for reports /devices '"machine":"a".*"connected".*"pods":\["first"\]'

step "a trim goes on after a restart, and an unmount waits for its step"
dd if=/dev/urandom of=$POD/large bs=1M count=8 conv=fsync status=none
rm $POD/large
sync
before=$(allocated db)
unpublish db $POD
mkdir /tmp/slow
cat > /tmp/slow/fstrim << 'END'
#!/bin/bash
cd "${@: -1}" && /usr/sbin/fstrim "$@" && echo "$1" >> /tmp/trims.log
while [ -e /tmp/hold ]; do sleep 0.1; done
END
chmod +x /tmp/slow/fstrim
touch /tmp/hold
kill_driver
PATH=/tmp/slow:$PATH start_a --trim-interval 24h
wait_for test -s /tmp/trims.log
has_stats db /run/a/db/globalmount INODES
# The step lasts long enough for an unmount that does not wait to fail.
{ sleep 3; rm /tmp/hold; } &
unstage db
stage db
kill_driver
PATH=/tmp/slow:$PATH start_a --trim-interval 24h
wait_for grep -q "offset=$((1024 * MIB))" /tmp/trims.log
[ "$(grep -c offset=0 /tmp/trims.log)" = 1 ] || die "the trim has started again"
wait_for has_at_most db $((before - 4 * MIB))

step "a claim without a connection keeps its numbers"
publish db $POD
has_stats db $POD INODES
usage=${ANSWER%volume_condition*}
mark kill-0
wait_for has_stats db $POD "requests wait"
[ "${ANSWER%volume_condition*}" = "$usage" ] || die "$usage became $ANSWER"
reports /metrics 'volume="kubernetes/db".*state="reconnecting"} 1'
mark start-0
wait_for reports /devices '"connected"'

step "a pod that waits for another machine is told early, although the driver's port is busy"
on b
start_manager
start_driver --nbd "$SERVER1" --http 127.0.0.1:9819
started=$SECONDS
failed_precondition "another machine" stage db
[ $((SECONDS - started)) -lt 90 ] || die "the refusal came late"
kill_driver
start_driver --nbd "$SERVER1" --retry-for 0s
use block MULTI_NODE_MULTI_WRITER
failed_precondition migratable stage db

step "a failed volume is reported until its pod has gone"
on a
use ext4 SINGLE_NODE_SINGLE_WRITER
nbdctl volume fence kubernetes/db
wait_for reports /devices '"failed".*"pods":\["first"\]'
reports /metrics 'state="failed"} 1'
failed_precondition "has failed: delete" publish db $P/second
unpublish db $POD
unstage db
reports /metrics TYPE
if grep kubernetes/db /tmp/http.log; then die "a series remains"; fi

step "a read-only claim with a subPath has not failed"
use ext4 MULTI_NODE_READER_ONLY
stage db
publish db $POD
SUBPATH=/run/kubelet/pods/first/volume-subpaths/db/app/0
mkdir -p $SUBPATH
mount -o bind $POD $SUBPATH
mount -o bind,remount,rw $POD $SUBPATH
wait_for reports /devices '"connected"'
umount $SUBPATH
unpublish db $POD
unstage db
delete db
