# shellcheck shell=bash
DB=/run/a/db/globalmount
step "an unfinished format is not finished in plain text, and starts again with any key"
: > /tmp/kills.log
start
use ext4 SINGLE_NODE_SINGLE_WRITER
create db 16
keys "$(random_text)"
for _ in marker header; do
    is_killed stage db
    plain failed_precondition "is encrypted" stage db
done
keys "$KEY"

outlasts 9 stage db
cp /tmp/data $DB/data
outlasts 3 publish db /run/pods/db true
outlasts 2 grow db 64 /run/pods/db
has_mib /run/pods/db 50
outlasts 1 unpublish db /run/pods/db
outlasts 2 unstage db

use block
create raw 1
outlasts 3 stage raw
outlasts 1 unstage raw

step "E4: a listed key fits after each step of a change, and an unlisted key stays"
NEW_KEY=$(random_text) UNLISTED=$(random_text)
printf %s "$UNLISTED" > /tmp/unlisted
by_hand kubernetes/raw with_key "$KEY" luksAddKey --pbkdf pbkdf2 --pbkdf-force-iterations 1000 \
    "$DEV" /tmp/unlisted
keys "$NEW_KEY" "$KEY"
: > /tmp/kills.log
# killed before|after ACTION SLOTS KEY
killed() {
    is_killed stage raw
    grep -q "$1 cryptsetup $2" /tmp/kills.log
    has_slots kubernetes/raw "$3"
    fits "$4" kubernetes/raw
}
killed after open 2 "$KEY"
killed after luksAddKey 2 "$KEY"
killed before luksKillSlot 3 "$KEY"
killed after luksKillSlot 2 "$NEW_KEY"
fits "$UNLISTED" kubernetes/raw
rm /tmp/traps/*
stage raw
unstage raw

# With the exit code 0, the new slot is lost without an error.
for code in 1 0; do
    step "E4, E6: without its new slot, the claim is mounted and keeps its key (exit code $code)"
    cat > /tmp/traps/cryptsetup << END
#!/bin/bash
[ "\$1" != luksAddKey ] || exit $code
exec /usr/sbin/cryptsetup "\$@"
END
    chmod +x /tmp/traps/cryptsetup
    : > /tmp/driver-a.log
    use ext4
    stage db
    grep -q 'WARN.*earlier key' /tmp/driver-a.log
    cmp /tmp/data $DB/data
    unstage db
    fits "$KEY" kubernetes/db
done
delete db
delete raw
check_nothing_remains
