# shellcheck shell=sh
# Runs one machine until standard input closes, which also happens when the test is killed.
# The variables are those of boot.sh, and CGROUP, a control group that does not exist yet.
set -eu
mkdir "$CGROUP"
(
    echo 0 > "$CGROUP/cgroup.procs"
    exec unshare --kill-child --pid --mount --net --uts --ipc --cgroup sh "$PACKAGE/boot.sh"
) < /dev/null &
read -r _ || true
# The kernel kills all processes of the machine together with its first one.
kill -KILL $! || true
wait
while grep -q 'populated 1' "$CGROUP/cgroup.events"; do sleep 0.01; done
find "$CGROUP" -depth -type d -delete
