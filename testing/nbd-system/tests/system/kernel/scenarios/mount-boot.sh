# shellcheck shell=bash
# systemd runs as the first process of a container, which can boot several times.
export NBDCTL_NBD=$SERVER0 NBDCTL_SERVER=$NBD_HOST:$API_PORT
VOLUME='my 100%i db' UNIT=nbd-mount-mnt-db.service UNITS=/etc/systemd/system
allow_containers
mkdir -p $UNITS/multi-user.target.wants
# The guest needs no setup and no login, and its files in /tmp must stay.
for unit in /lib/systemd/system/{sysinit,multi-user,sockets,timers}.target.wants/*; do
    ln -sf /dev/null "$UNITS/${unit##*/}"
done
printf '%s\n' '[Manager]' DefaultStandardOutput=null > /etc/systemd/system.conf
mkdir $UNITS/service.d
printf '%s\n' '[Service]' StandardOutput=append:/tmp/units.log > $UNITS/service.d/log.conf
printf '%s\n' '[Service]' ExecStart=/run/job/files/nbd-attach \
    'ExecStop=/bin/cp /proc/mounts /tmp/mounts-at-stop' > $UNITS/nbd-attach.service
printf '%s\n' '[Unit]' Requires=$UNIT After=$UNIT '[Service]' Type=oneshot RemainAfterExit=yes \
    'ExecStart=/bin/grep kept /mnt/db/file' 'ExecStop=/bin/cp /mnt/db/file /tmp/file-at-stop' \
    > $UNITS/app.service

inside() { nsenter --target "$(pgrep -P "$CONTAINER")" --mount --pid --cgroup "$@"; }
unit_is() { [ "$(inside systemctl is-active "$2" 2> /dev/null || true)" = "$1" ]; }
boot() {
    rm -rf /run/systemd /run/cinderblock
    setsid env -i container=test /usr/bin/unshare --pid --fork --mount-proc sh -c \
        'mount --bind /dev/null /dev/console; exec /lib/systemd/systemd --unit=multi-user.target' &
    CONTAINER=$!
    wait_for unit_is active multi-user.target
}
shut_down() { kill -RTMIN+4 "$(pgrep -P "$CONTAINER")"; wait "$CONTAINER" || true; }

step "mount for good"
boot
inside nbdctl mount "$VOLUME" /mnt/db --size 64MiB --at-boot
inside nbdctl mount "$VOLUME" /mnt/db --size 64MiB --at-boot
inside sh -c 'echo kept > /mnt/db/file'
inside systemctl start app
KEY=$(< /proc/sys/kernel/random/uuid)
echo "$KEY" > /tmp/key
mount_secret() { inside nbdctl mount secret /mnt/secret --size 32MiB --at-boot --key-file "$1"; }
refuses 64 "on a disk" mount_secret /dev/stdin < /tmp/key
mount_secret /tmp/key
inside cp /mnt/db/file /mnt/secret
if grep -rlF "$KEY" /etc/cinderblock $UNITS; then die "a file has the key"; fi

step "shutdown stops the user, then the mount, and then the device manager"
shut_down
grep -q kept /tmp/file-at-stop
refuses 1 0 grep -c /mnt/db /tmp/mounts-at-stop
wait_for has_no_device

step "boot without the cluster"
mark kill-balancer
: > /tmp/units.log
boot
inside systemctl start --no-block app
wait_for grep -q waiting: /tmp/units.log
unit_is activating $UNIT
unit_is inactive app
refuses 3 "at each boot" inside nbdctl mount other /mnt/db
mark start-balancer
wait_for unit_is active app
wait_for unit_is active nbd-mount-mnt-secret.service
inside grep -q kept /mnt/secret/file
inside nbdctl umount secret
wait_for nbdctl volume rm secret --yes

step "the unit neither creates nor formats a volume"
inside systemctl stop $UNIT
wait_for nbdctl volume rename "$VOLUME" renamed
refuses 1 failed inside systemctl start $UNIT
[ "$(nbdctl volume list -q)" = renamed ]
nbdctl volume create "$VOLUME" --size 64MiB
refuses 1 failed inside systemctl start $UNIT
grep -q "never makes one" /tmp/units.log
wait_for has_no_device

step "umount removes the unit"
inside nbdctl umount "$VOLUME"
[ -z "$(find /etc/ -name 'nbd-mount-*')" ]
shut_down
