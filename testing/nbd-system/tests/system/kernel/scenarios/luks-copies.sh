# shellcheck shell=bash
# The host has a second cluster. The texts are random, so that no script contains them.
NEW_KEY=$(random_text) TEXT=$(random_text) PLAIN_TEXT=$(random_text)
export NBDCTL_NBD=$SERVER0
OTHER_NBD=host:${OTHER_PORT:?} OTHER_API=http://$NBD_HOST:${OTHER_API_PORT:?}
other() { NBDCTL_NBD=$OTHER_NBD NBDCTL_SERVER=$OTHER_API SERVER0=$OTHER_NBD "$@"; }
has_text() { stage "$1"; grep -q "$TEXT" "$NODE/$1/globalmount/text"; unstage "$1"; }
has_label() { nbdctl volume show "$1" -o json | grep cinderblock/encryption > /dev/null; }
read_mapping() { debugfs -R 'cat text' /dev/mapper/manual | grep "$TEXT" > /dev/null; }

mkdir /tmp/recorder
cat > /tmp/recorder/cryptsetup << 'END'
#!/bin/bash
{ echo "$*"; export; } >> /tmp/arguments
# A key file could be gone before the search.
for word in "$@"; do
    if [ -f "${word#*=}" ]; then realpath -m "${word#*=}" >> /tmp/key-files; fi
done
exec /usr/sbin/cryptsetup "$@"
END
chmod +x /tmp/recorder/cryptsetup
: > /tmp/key-files
PATH=/tmp/recorder:$PATH RUST_LOG=debug start_driver --nbd "$SERVER0"
cd /tmp || exit

step "an encrypted and a plain claim get a text each"
use ext4
create db 16
stage db
echo "$TEXT" > /run/a/db/globalmount/text
unstage db
plain create plain 16
plain stage plain
echo "$PLAIN_TEXT" > /run/a/plain/globalmount/text
plain unstage plain
nbdctl snapshot create kubernetes/db monday
nbdctl backup images kubernetes/db kubernetes/plain
nbdctl repo init repo --key-file repo.key
nbdctl backup repo kubernetes/db
full_kib=$(du -sk repo | cut -f1)

step "the key changes"
keys "$NEW_KEY" "$KEY"
has_text db
keys "$KEY"
failed_precondition "no listed key" stage db
keys "$NEW_KEY"

step "cryptsetup alone opens the older backup in another cluster, with the older key"
other nbdctl restore repo kubernetes/db --as restored
other has_label restored
refuses 2 "No key" other fits "$NEW_KEY" restored
other by_hand restored opened "$KEY" read_mapping
other nbdctl restore images kubernetes/db --as from-image
other fits "$KEY" from-image

step "the next backup has only the changes, and is served without the volume's key"
nbdctl backup repo kubernetes/db
[ "$(du -sk repo | cut -f1)" -lt $((full_kib * 3 / 2)) ] || die "the backup is not incremental"
nbdctl repo serve repo --listen 127.0.0.1:10900 --json > served 2> serve.log &
server=$!
wait_for test -s served
NBD_HOST=127.0.0.1 NBD_PORT=10900 NBD_EXPORT=kubernetes/db attach
opened "$NEW_KEY" read_mapping
detach
kill $server

step "a standby needs the key only after its promotion"
printf 'server = "%s"\nnbd = "%s"\n' "$OTHER_API" "$OTHER_NBD" > other.toml
nbdctl mirror kubernetes/db --to other.toml
other nbdctl volume promote kubernetes/db
other has_label kubernetes/db
other by_hand kubernetes/db opened "$NEW_KEY" read_mapping

step "a copy keeps its key through a limit, a rename, the trash and a split"
nbdctl volume clone kubernetes/db kubernetes/copy --copy
has_label kubernetes/copy
nbdctl volume set kubernetes/copy --iops 5000
wait_for nbdctl volume rename kubernetes/copy kubernetes/renamed
nbdctl cluster set --keep-deleted 1d
delete renamed
nbdctl volume undelete kubernetes/renamed
nbdctl cluster set --placement auto
wait_for nbdctl shard split 0
has_text renamed

step "a clone of the snapshot and a rollback need the older key"
wait_for create clone 16 "snapshot { snapshot_id: 'kubernetes/db@monday' }"
wait_for nbdctl volume rollback kubernetes/db monday --yes
for claim in clone db; do
    keys "$NEW_KEY"
    failed_precondition "no listed key" stage $claim
    keys "$NEW_KEY" "$KEY"
    has_text $claim
done

step "E3: no file, log, argument or variable has the text or a key"
nbdctl support-bundle bundle.tar
grep -q luksAddKey arguments
if grep -v '^/memfd:' key-files; then die "cryptsetup got an ordinary file"; fi
dmesg > kernel.log
search() { LC_ALL=C grep -rlF --exclude-dir=job "$1" /tmp /run /root /var/tmp /dev/shm; }
search "$PLAIN_TEXT" | grep /images/
mark "present-$PLAIN_TEXT"
for secret in "$TEXT" "$KEY" "$NEW_KEY"; do
    status=0
    search "$secret" || status=$?
    [ $status = 1 ] || die "a file has a secret, or the search has failed"
    mark "absent-$secret"
done
