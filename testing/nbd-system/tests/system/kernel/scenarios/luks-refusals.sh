# shellcheck shell=bash
export NBDCTL_NBD=$SERVER0
P=/run/pods DB=/run/a/db/globalmount
start_driver --nbd "$SERVER0"
use ext4
# is_refused CLAIM TEXT: the stage fails, writes nothing and leaves nothing.
is_refused() {
    remember "kubernetes/$1"
    failed_precondition "$2" stage "$1"
    has_no_mapping || die "a mapping remains"
    wait_for has_no_device
    is_unchanged "kubernetes/$1"
}
# erase BLOCK: the two copies of the header begin at the blocks 0 and 4.
erase() { dd if=/dev/zero of="$DEV" bs=4k seek="$1" count=1 conv=fsync status=none; }

step "a missing key, program or module is named, and the volume stays a hole"
create db 16
SECRETS='' invalid_argument node-stage-secret-name stage db
keys short
invalid_argument 512 stage db
keys "$KEY"
kill_driver
mkdir /tmp/few
ln -s /usr/bin/{env,grep,sleep} /usr/sbin/{dmsetup,modprobe} /run/job/files/nbdctl /tmp/few
PATH=/tmp/few start_driver --nbd "$SERVER0"
failed_precondition cryptsetup stage db
kill_driver
start_driver --nbd "$SERVER0"
rmmod dm-crypt
mount -t tmpfs empty /lib/modules
failed_precondition dm-crypt stage db
umount /lib/modules
wait_for has_no_device
[ "$(allocated db)" = 0 ]

step "a key loses its byte order mark and its line end"
keys '\357\273\277'"$KEY"'\r\n'
stage db
cp /tmp/data $DB/data
unstage db
keys "$KEY"
fits "$KEY" kubernetes/db

step "E1: a wrong key changes nothing"
keys "$(random_text)" "$(random_text)"
is_refused db "no listed key opens the volume"
keys "$KEY"

step "E2: an encrypted volume is no plain claim, and plain content is no encrypted claim"
plain is_refused db "is encrypted"
create plain 16
by_hand kubernetes/plain mkfs.ext4 -q -b 4096 "$DEV" 16M
is_refused plain "is not encrypted"
use block
is_refused plain "is not encrypted"
plain stage plain
plain publish plain $P/plain
failed_precondition "is not encrypted" publish plain $P/plain
plain unpublish plain $P/plain
plain unstage plain

step "E2: a device without its mapping is never published"
create raw 1
stage raw
crypt close "$(cat /sys/block/dm-*/dm/name)"
# The driver remembers the keys of a stage.
kill_driver
mkdir /tmp/wrapper
PATH=/tmp/wrapper:$PATH start_driver --nbd "$SERVER0"
SECRETS='' invalid_argument node-publish-secret-name publish raw $P/raw
if mountpoint -q $P/raw; then die "the claim is published"; fi
stage raw
SECRETS='' publish raw $P/raw
[ "$(blockdev --getsize64 --getss $P/raw | xargs)" = "$MIB 512" ]
dd if=/tmp/data of=$P/raw bs=1M oflag=direct status=none
unpublish raw $P/raw
unstage raw

step "E6: opening does not even repair the second header"
by_hand kubernetes/raw erase 4
remember kubernetes/raw
stage raw
publish raw $P/raw
cmp /tmp/data $P/raw
unpublish raw $P/raw
unstage raw
is_unchanged kubernetes/raw

step "E5: the checked copy opens the volume, although the last stored header is erased meanwhile"
cat > /tmp/wrapper/cryptsetup << 'END'
#!/bin/bash
if [[ $1 = open && $* =~ /dev/nbd[0-9]+ ]]; then
    dd if=/dev/zero of="${BASH_REMATCH[0]}" bs=4k count=1 conv=fsync status=none
fi
exec /usr/sbin/cryptsetup "$@"
END
chmod +x /tmp/wrapper/cryptsetup
stage raw
rm /tmp/wrapper/cryptsetup
cmp /tmp/data /dev/mapper/cinderblock-nbd*
unstage raw

step "E1: an unreadable header, and noise behind a valid one, cause no format"
is_refused raw "is not encrypted"
use ext4
create bad 16
by_hand kubernetes/bad format_by_hand "$KEY" "$DEV"
is_refused bad "has data"

step "E1: a volume that is still being filled is no empty volume"
mkfifo /tmp/pipe
create filled 16
nbdctl import - kubernetes/filled --overwrite < /tmp/pipe &> /tmp/import.log &
import=$!
exec 8> /tmp/pipe
head -c 8M /dev/zero >&8
is_unfinished() { nbdctl volume list 2>&1 | grep -i unfinished > /dev/null; }
wait_for is_unfinished
kill -9 $import
exec 8>&-
kill_driver
start_driver --nbd "$SERVER0" --retry-for 0s
refuses 14 import stage filled
[ "$(allocated filled)" = 0 ]
kill_driver
start_driver --nbd "$SERVER0"

step "E5: another cipher and a running re-encryption are refused"
use block
by_hand kubernetes/bad format_by_hand "$KEY" "$DEV" --cipher cipher_null-ecb
is_refused bad "data's cipher"
by_hand kubernetes/bad format_by_hand "$KEY" "$DEV" --keyslot-cipher aes-cbc-plain64 \
    --keyslot-key-size 256
is_refused bad "slot's cipher"
begin_reencryption() {
    format_by_hand "$KEY" "$DEV"
    with_key "$KEY" reencrypt --init-only --pbkdf pbkdf2 --pbkdf-force-iterations 1000 "$DEV"
}
by_hand kubernetes/bad begin_reencryption
is_refused bad re-encryption

step "E6: a reader neither formats nor changes keys"
use ext4
create new 16
use ext4 MULTI_NODE_READER_ONLY
is_refused new "no complete LUKS2 header"
remember kubernetes/db
keys "$(random_text)" "$KEY"
stage db
[ "$(blockdev --getro "$(findmnt -no SOURCE $DB)")" = 1 ]
cmp /tmp/data $DB/data
unstage db
is_unchanged kubernetes/db
keys "$KEY"

step "E7: the number of a mapped device goes to no other volume"
use ext4
stage db
mapped=$(device_of $DB)
umount $DB
refuses 3 "$mapped" nbdctl detach "$mapped"
# A program that has the mapping open keeps any driver from closing it.
exec 8< "/dev/mapper/cinderblock-${mapped##*/}"
nbdctl detach --force "$mapped"
stage new
[ "$(device_of /run/a/new/globalmount)" != "$mapped" ] || die "$mapped has a second volume"
exec 8<&-
crypt close "cinderblock-${mapped##*/}"

step "E10: ext4 has no noise in its journal or its inode tables"
mapping=$(findmnt -no SOURCE /run/a/new/globalmount)
umount /run/a/new/globalmount
last=$(dumpe2fs "$mapping" 2> /dev/null | grep -Po 'Inode table at \d+-\K\d+')
for block in "$last" "$(debugfs -R 'bmap <8> 1000' "$mapping" 2> /dev/null)"; do
    cmp -n 4096 "$mapping" /dev/zero $((block * 4096))
done
unstage new

step "a stage finishes an interrupted growth"
stage db
call Controller/ControllerExpandVolume "$(id_of db) $(range 32)"
nbdctl attach --grow "$(device_of $DB)"
stage db
has_mib $DB 22

step "a key alone encrypts nothing, and the driver warns"
plain create unmarked 16
ENCRYPTED='' stage unmarked
[[ $(findmnt -no SOURCE /run/a/unmarked/globalmount) = /dev/nbd* ]]
grep -q 'WARN.*encrypted' /tmp/driver-a.log

step "E2: a plain mount is neither the source nor the target of an encrypted claim"
failed_precondition "is not encrypted" publish unmarked $P/unmarked
plain publish unmarked $P/unmarked
failed_precondition "is not encrypted" publish db $P/unmarked
plain unpublish unmarked $P/unmarked
plain unstage unmarked
plain delete unmarked

step "E8: a driver that has never seen the key grows, unmounts and deletes"
kill_driver
start_driver --nbd "$SERVER0"
keys
publish db $P/db
grow db 64 $P/db
has_mib $P/db 50
cmp /tmp/data $P/db/data
unpublish db $P/db
unstage db
for claim in db plain raw bad filled new; do delete $claim; done
check_nothing_remains
