# shellcheck shell=bash
# Drivers, and the calls of the sidecars and the kubelet. Each directory /run/NAME is one machine.
declare -A DRIVER
export NBDCTL_SERVER=http://10.0.2.2:$API_PORT
MIB=$((1 << 20))

on() { NODE=/run/$1; export NBD_ATTACH_STATE_DIR=$NODE/devices; }

# start_driver [FLAG...]: runs it through the program WRAPPER, if that is set.
start_driver() {
    : > "/tmp/driver-${NODE##*/}.log"
    "${WRAPPER:-env}" nbdctl service nbd-csi --endpoint "unix://$NODE/csi.sock" --controller \
        --node-id "${NODE##*/}" "$@" &>> "/tmp/driver-${NODE##*/}.log" &
    DRIVER[$NODE]=$!
    wait_for grep -q started "/tmp/driver-${NODE##*/}.log"
}
kill_driver() { kill -9 "${DRIVER[$NODE]}"; wait "${DRIVER[$NODE]}" 2> /dev/null || true; }

protoc -I/run/job/files --python_out=/run/job/files csi.proto
coproc CLIENT { python3 /run/job/files/csi_client.py; }

# call SERVICE/CALL FIELDS: returns the gRPC code, and sets ANSWER.
call() {
    local code
    echo "$NODE/csi.sock $1 $2" >&"${CLIENT[1]}"
    read -r code ANSWER <&"${CLIENT[0]}" || die "the CSI client has ended"
    [ "$code" = 0 ] || echo "$1: $ANSWER" >&2
    return "$code"
}
invalid_argument() { refuses 3 "$@"; }
already_exists() { refuses 6 "$@"; }
failed_precondition() { refuses 9 "$@"; }

# use ext4|xfs|block [MODE]: the capability of the following calls.
use() {
    local kind="mount { fs_type: '$1' mount_flags: 'nosuid' }"
    if [ "$1" = block ]; then kind="block {}"; fi
    ACCESS="{ $kind access_mode { mode: ${2:-SINGLE_NODE_MULTI_WRITER} } }"
    CLASS='' CONTEXT=''
    if [ "${2:-}" = MULTI_NODE_MULTI_WRITER ]; then
        local pair="{ key: 'migratable' value: 'true' }"
        CLASS="parameters $pair" CONTEXT="volume_context $pair"
    fi
}
id_of() { echo "volume_id: 'kubernetes/$1${ENCRYPTED:+@luks}'"; }
staged() { echo "$(id_of "$1") staging_target_path: '$NODE/$1/globalmount'"; }
range() { echo "capacity_range { required_bytes: $(($1 * MIB)) }"; }

# create NAME MIB [SOURCE]
create() {
    local source=${3:+"volume_content_source { $3 }"}
    local class="$CLASS ${ENCRYPTED:+"parameters { key: 'encrypted' value: 'true' }"}"
    call Controller/CreateVolume \
        "name: '$1' $(range "$2") volume_capabilities $ACCESS $class $source"
}
mounted() { echo "$(staged "$1") volume_capability $ACCESS $CONTEXT ${SECRETS:-}"; }
stage() { call Node/NodeStageVolume "$(mounted "$1")"; }
unstage() { call Node/NodeUnstageVolume "$(staged "$1")"; }
# publish NAME PATH [READ_ONLY]
publish() { call Node/NodePublishVolume "$(mounted "$1") target_path: '$2' readonly: ${3:-false}"; }
unpublish() { call Node/NodeUnpublishVolume "$(id_of "$1") target_path: '$2'"; }
# grow NAME MIB PATH
grow() {
    call Controller/ControllerExpandVolume "$(id_of "$1") $(range "$2")" &&
        call Node/NodeExpandVolume "$(id_of "$1") $(range "$2") volume_path: '$3'"
}
# has_stats NAME PATH TEXT
has_stats() {
    call Node/NodeGetVolumeStats "$(id_of "$1") volume_path: '$2'" && [[ $ANSWER = *"$3"* ]]
}
# The session of a device ends shortly after its detach. Until then, the volume is in use.
delete() { wait_for call Controller/DeleteVolume "$(id_of "$1")"; }
# together COUNT STEP...: each step runs for many claims at once.
together() { python3 /run/job/files/csi_claims.py "$NODE" "${SECRETS:-}" "$@"; }

allocated() {
    nbdctl volume show "kubernetes/$1" -o json > /tmp/volume.json
    grep -Po -m1 '"allocated": *\K\d+' /tmp/volume.json | sed -n 1p
}
has_mib() { [ "$(df --output=size -m "$1" | tail -1)" -ge "$2" ] || die "$1 is too small"; }
check_nothing_remains() {
    wait_for has_no_device
    has_no_mapping || die "a mapping remains"
    if grep -E '/(nbd|dm-)[0-9]' /proc/self/mountinfo; then die "a mount remains"; fi
    [ -z "$(ls /run/pods)" ] || die "a mount point remains"
    nbdctl volume list -o name > /tmp/volumes.log
    if grep kubernetes/ /tmp/volumes.log; then die "a volume remains"; fi
}

mkdir /run/pods
head -c 1M /dev/urandom > /tmp/data
on a
start_manager
