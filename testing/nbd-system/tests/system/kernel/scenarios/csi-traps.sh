# shellcheck shell=bash
# Each program of a call kills the driver once after its work. Those that follow a change of the
# marker or the header also do so before their work.
mkdir /tmp/traps
cat > /tmp/traps/trap << 'END'
#!/bin/bash
kill_once() {
    [[ $(< /tmp/kills.log) != *"$1."* ]] || return
    echo "$1." >> /tmp/kills.log
    kill -9 $PPID
    exit
}
# The later arguments of cryptsetup differ with each process of the driver.
if [[ $0 = *cryptsetup ]]; then work="cryptsetup $1"; else work="${0##*/} $*"; fi
case $work in mkfs* | e2fsck* | *luksFormat | *luksKillSlot) kill_once "before $work" ;; esac
PATH=/usr/sbin:/usr/bin "${0##*/}" "$@" || exit
[[ $1 = --version || $1 = luksDump ]] || kill_once "after $work" || true
END
chmod +x /tmp/traps/trap
for name in mkfs.{ext4,xfs} e2fsck resize2fs mount umount cryptsetup; do
    ln -s trap "/tmp/traps/$name"
done
start() { PATH=/tmp/traps:$PATH start_driver --nbd "$SERVER0" ${DRIVER_TLS:+--tls "$DRIVER_TLS"}; }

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
