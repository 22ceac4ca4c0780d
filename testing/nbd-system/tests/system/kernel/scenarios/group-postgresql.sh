# shellcheck shell=bash
# The volumes DATA and LOG are in different shards.
export NBDCTL_SERVER=$NBD_HOST:$API_PORT PGHOST=/tmp PGUSER=postgres
PATH=$(echo /usr/lib/postgresql/*/bin):$PATH
PG=/mnt/data/pg
as_postgres() { setpriv --reuid=postgres --regid=postgres --clear-groups "$@"; }
control() { quietly as_postgres pg_ctl -D $PG -t 300 -l /tmp/postgresql.log "$@"; }
# mount_both SUFFIX [FLAG...]
mount_both() {
    nbdctl mount "${DATA:?}$1" /mnt/data "${@:2}"
    nbdctl mount "${LOG:?}$1" /mnt/log "${@:2}"
}
stop() { control -m immediate stop; nbdctl umount /mnt/data; nbdctl umount /mnt/log; }
commits() { psql -Atc 'select count(*) from pgbench_history'; }
has_commits() { [ "$(commits)" -ge "$1" ]; }

step "a database has its data and its log on two volumes"
start_manager
mount_both '' --size 256MiB
chown postgres /mnt/data /mnt/log
quietly as_postgres initdb -D $PG --waldir /mnt/log/pg --wal-segsize 1 --data-checksums \
    --no-sync -A trust --locale C
sync
cat >> $PG/postgresql.conf << END
listen_addresses = ''
unix_socket_directories = '/tmp'
jit = off
recovery_init_sync_method = syncfs
END
control start
quietly pgbench -i -I dtGp
sync

step "groups are taken under pgbench"
pgbench -n -c 4 -T 600 &> /tmp/pgbench.log &
load=$!
# Each checkpoint makes the data depend on the newest log, and lets PostgreSQL reuse the older log.
echo checkpoint > /tmp/checkpoint.sql
pgbench -n -f /tmp/checkpoint.sql -T 600 &> /tmp/checkpoints.log &
checkpoints=$!
committed=(0)
for group in 1 2 3; do
    wait_for has_commits $(($(commits) + 50))
    committed[group]=$(commits)
    nbdctl snapshot group "group-$group" "$DATA" "$LOG"
done
wait_for has_commits $(($(commits) + 50))
for client in $load $checkpoints; do kill "$client" || die "pgbench has failed"; done
stop

for group in 1 2 3; do
    step "the clones of group $group start, and their balances agree"
    for volume in "$DATA" "$LOG"; do
        nbdctl volume clone "$volume@group-$group" "$volume-$group"
    done
    mount_both "-$group"
    control start
    has_commits "${committed[group]}" || die "a committed transaction is missing"
    psql -Atc 'select sum(delta) from pgbench_history
        union select sum(abalance) from pgbench_accounts
        union select sum(tbalance) from pgbench_tellers
        union select sum(bbalance) from pgbench_branches' > /tmp/balances.log
    [ "$(wc -l < /tmp/balances.log)" = 1 ] || die "the balances differ"
    result "group $group: $(commits) transactions"
    stop
done
