# shellcheck shell=bash
export NBDCTL_NBD=$SERVER0 NBDCTL_SERVER=$NBD_HOST:$API_PORT
start_manager
cd /tmp || exit
nbdctl repo init repo --key-file key
has_leases() { [ "$(find repo -name '*.lease' | wc -l)" = "$1" ]; }

for kind in ext4 xfs; do
    step "$kind with a file in its journal, beside the original"
    nbdctl mount $kind /mnt/live --size 320MiB --type $kind
    echo synced | dd of=/mnt/live/file conv=fsync status=none
    nbdctl backup repo $kind
    # The pipe must close, although the server stays.
    nbdctl repo mount repo $kind /mnt/old 2>&1 | cat
    refuses 0 "already mounted" nbdctl repo mount repo $kind /mnt/old --at 2999-01-01
    grep -q synced /mnt/old/file
    refuses 1 Read-only touch /mnt/old/new
    wait_for has_leases 1
    nbdctl umount /mnt/old
    wait_for has_leases 0
    nbdctl umount /mnt/live
done

step "a first sector that the kernel mistakes for a partition table"
mkdir -p tree/whole
mkfs.ext4 -q -F -d tree plain 16M
# The format POWERTEC has only a checksum of 8 bits, which the superblock of XFS matches by chance.
python3 -S -c 'import struct
sector = (2 * struct.pack("<8xII12x", 2048, 2048)).ljust(511, b"\0")
open("plain", "r+b").write(sector + bytes([(sum(sector) + 0x2A) % 256]))'
nbdctl volume create plain --size 16MiB
nbdcopy --destination-is-zero plain "nbd://$SERVER0/plain"
nbdctl backup repo plain
nbdctl repo mount repo plain /mnt/old
[ -d /mnt/old/whole ]
nbdctl umount /mnt/old

step "partitions over a former file system, without the cluster"
mkfs.ext4 -q -F disk 33M
python3 -S -c 'import struct
entries = b"".join(struct.pack("<4xB3xII", 0x83, start, 32768) for start in (2048, 34816))
open("disk", "r+b").write(bytes(446) + entries + bytes(32) + b"\x55\xaa")'
for start in 1 17; do
    mkdir -p tree$start/at$start
    mkfs.ext4 -q -F -d tree$start -E nodiscard,offset=$((start << 20)) disk 16M
done
nbdctl volume create vm --size 33MiB
nbdcopy --destination-is-zero disk "nbd://$SERVER0/vm"
nbdctl backup repo vm
mark kill-balancer
kill_manager
refuses 2 "no backup" nbdctl repo mount repo vm /mnt/old --at 2001-01-01
refuses 64 "2 (16 MiB of ext4)" nbdctl repo mount repo vm /mnt/old
wait_for has_no_device
nbdctl repo mount repo vm /mnt/old --partition 2
[ -d /mnt/old/at17 ]
refuses 3 "another volume" nbdctl repo mount repo xfs /mnt/old

step "a plain umount also ends the server"
umount /mnt/old
wait_for has_no_device
wait_for has_leases 0
