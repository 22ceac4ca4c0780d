# shellcheck shell=bash
# Each program of a call kills the driver once after its work. Those that follow a change of the
# marker also do so before their work.
mkdir /tmp/traps
cat > /tmp/traps/trap << 'END'
#!/bin/bash
kill_once() {
    [[ $(< /tmp/kills.log) != *"$1."* ]] || return
    echo "$1." >> /tmp/kills.log
    kill -9 $PPID
    exit
}
case $0 in *mkfs* | *fsck) kill_once "before ${0##*/} $*" ;; esac
PATH=/usr/sbin:/usr/bin "${0##*/}" "$@" || exit
kill_once "after ${0##*/} $*" || true
END
chmod +x /tmp/traps/trap
for name in mkfs.{ext4,xfs} e2fsck resize2fs mount umount; do ln -s trap "/tmp/traps/$name"; done
start() { PATH=/tmp/traps:$PATH start_driver --nbd "$SERVER0" --tls /run/job/files/driver; }

# is_killed COMMAND...: false if the command succeeds.
is_killed() {
    local earlier
    earlier=$(< /tmp/kills.log)
    if "$@" 2> /tmp/killed.log; then return 1; fi
    [ "$(< /tmp/kills.log)" != "$earlier" ] || die "failed without a kill: $*"
    wait "${DRIVER[$NODE]}" 2> /dev/null || true
    start
}
# outlasts KILLS COMMAND...
outlasts() {
    step "${*:2}"
    : > /tmp/kills.log
    while is_killed "${@:2}"; do :; done
    [ "$(wc -l < /tmp/kills.log)" = "$1" ] || die "expected $1 kills"
}

step "a format without its last step counts for nothing, also on a new device"
: > /tmp/kills.log
start
use xfs
create db 1
is_killed stage db
is_killed stage db
unstage db

use ext4 SINGLE_NODE_SINGLE_WRITER
outlasts 5 stage db
cp /tmp/data /run/a/db/globalmount/data
outlasts 3 publish db /run/pods/db true
refuses 1 Read-only touch /run/pods/db/new
outlasts 1 grow db 500 /run/pods/db
has_mib /run/pods/db 400
outlasts 1 unpublish db /run/pods/db
outlasts 1 unstage db
rm /tmp/traps/*
stage db
cmp /tmp/data /run/a/db/globalmount/data
unstage db
delete db
check_nothing_remains
