# shellcheck shell=bash
export NBDCTL_NBD=$SERVER0 NBDCTL_SERVER=$NBD_HOST:$API_PORT
start_manager
cd /tmp || exit
mkdir keys
echo "$KEY" > keys/previous-1
random_text > keys/key
TEXT=$(random_text)
mount_db() { nbdctl mount db /mnt/db --retry-for 60s "$@"; }
is_closed() { has_no_mapping && has_no_device; }

step "a bad key file creates nothing"
echo short > short
for file in short missing; do refuses 64 $file mount_db --size 32MiB --key-file $file; done
[ -z "$(nbdctl volume list -q)" ]

step "create, repeat and unmount"
refuses 0 "formatted as ext4" mount_db --size 32MiB --key-file keys/previous-1
device_of /mnt/db
echo "$TEXT" > /mnt/db/file
refuses 0 "already mounted" mount_db --key-file keys/previous-1
refuses 3 busy nbdctl umount db 8< /mnt/db/file
sync
nbdctl snapshot create db monday
nbdctl umount /mnt/db
wait_for is_closed
remember db
if grep -qF "$TEXT" /tmp/before; then die "the volume has plain text"; fi

step "a wrong key, no key and a reader change nothing"
refuses 3 "no listed key" mount_db --key-file keys/key
refuses 3 "is encrypted" mount_db
wait_for is_closed
mount_db --key-file keys --read-only
grep -q "$TEXT" /mnt/db/file
umount /mnt/db
nbdctl umount db
wait_for is_closed
is_unchanged db

step "a failed mount leaves no mapping"
refuses 1 "mount failed" mount_db --key-file keys/previous-1 --options nonsense
wait_for is_closed

step "a mount changes the key and grows, and the snapshot keeps the key of its time"
nbdctl volume grow db 64MiB
mount_db --key-file keys
[ "$(df --output=size -m /mnt/db | tail -1)" -ge 50 ]
has_slots db 1
refuses 3 "no listed key" nbdctl mount db@monday /mnt/old --key-file keys/key
nbdctl mount db@monday /mnt/old --key-file keys
refuses 1 Read-only touch /mnt/old/new
nbdctl umount /mnt/old

step "the commands of the manual grow a mounted volume, without a key"
device=$(device_of /mnt/db)
mapping=cinderblock-${device##*/}
[ "$(findmnt -no SOURCE /mnt/db)" = "/dev/mapper/$mapping" ]
nbdctl volume grow db +32MiB
advice=$(nbdctl attach --grow "$device")
[[ $advice = *"cryptsetup resize $mapping"*"resize2fs /dev/mapper/$mapping"* ]]
crypt resize "$mapping" < /dev/null
resize2fs "/dev/mapper/$mapping"
[ "$(df --output=size -m /mnt/db | tail -1)" -ge 80 ]

step "a fenced device is unmounted, closed and detached"
sync
fenced=$(device_of /mnt/db)
nbdctl volume fence db
DEV=$fenced wait_for has_state failed
mount_db --key-file keys/key
grep -q "$TEXT" /mnt/db/file
nbdctl umount db
wait_for is_closed

step "a key does not encrypt a plain volume"
nbdctl mount plain /mnt/db --size 32MiB
nbdctl umount plain
remember plain
refuses 3 "is not encrypted" nbdctl mount plain /mnt/db --key-file keys --retry-for 60s
is_unchanged plain
wait_for is_closed
