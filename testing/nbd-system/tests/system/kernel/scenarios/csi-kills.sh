# shellcheck shell=bash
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
