# shellcheck shell=bash
export NBDCTL_NBD=$SERVER0 NBDCTL_SERVER=$NBD_HOST:$API_PORT
start_manager

step "a mistyped name creates nothing"
refuses 2 "no volume" nbdctl mount typo /mnt/db
refuses 2 "no volume" env -u NBDCTL_SERVER nbdctl mount typo /mnt/db
[ -z "$(nbdctl volume list -q)$(ls /mnt)" ]

step "create, repeat and unmount"
refuses 0 "formatted as ext4" nbdctl mount db /mnt/db --size 64MiB --options noatime
grep -q "/mnt/db ext4 rw,noatime" /proc/mounts
echo kept > /mnt/db/file
refuses 0 "already mounted" nbdctl mount db /mnt/db --size 64MiB
refuses 0 "repeat .nbdctl mount" nbdctl volume grow db +64MiB
refuses 0 "grown to 128MiB" nbdctl mount db /mnt/db
[ "$(df --output=size --block-size=1M /mnt/db | tail -1)" -gt 100 ]
refuses 3 "another volume" nbdctl mount other /mnt/db --size 64MiB
[ "$(nbdctl volume list -q)" = db ]
refuses 3 busy nbdctl umount db 8< /mnt/db/file
sync
nbdctl snapshot create db monday
refuses 0 "last changes" nbdctl mount db@monday /mnt/old
refuses 1 Read-only touch /mnt/old/new
nbdctl umount /mnt/old
nbdctl umount db
nbdctl umount db
wait_for has_no_device

step "a failure leaves no device"
refuses 3 "file system ext4" nbdctl mount db /mnt/db --type xfs --retry-for 60s
refuses 1 "mount failed" nbdctl mount db /mnt/db --options nonsense --retry-for 60s
wait_for has_no_device
nbdctl mount db /mnt --read-only --allow-non-empty
grep -q kept /mnt/file
umount /mnt
nbdctl umount db
wait_for has_no_device

step "neither another user's device nor its data is touched"
nbdctl attach raw --create --size 64MiB --device "$DEV"
echo data | dd of="$DEV" bs=1M seek=40 conv=fsync status=none
refuses 3 refused nbdctl mount raw /mnt/db
nbdctl umount raw
has_state connected
nbdctl detach "$DEV"
refuses 3 "has data" nbdctl mount raw /mnt/db --size 64MiB --retry-for 60s
wait_for has_no_device

step "a file system with small blocks"
nbdctl attach raw --device "$DEV" --retry-for 60s
cmp -n 40M "$DEV" /dev/zero
mkfs.ext4 -q -b 1024 "$DEV"
nbdctl detach "$DEV"
nbdctl mount raw /mnt/db --retry-for 60s
nbdctl umount /mnt/db
