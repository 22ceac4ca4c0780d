# shellcheck shell=bash
# The scripts that follow this one use encrypted volumes.
export ENCRYPTED=1
modprobe dm-crypt

# The drivers must not inherit the variable: they have to work without udev by themselves.
crypt() { DM_DISABLE_UDEV=1 cryptsetup --batch-mode "$@"; }
# with_key KEY ARGUMENT...
with_key() { printf %s "$1" | crypt --key-file - "${@:2}"; }
# format_by_hand KEY DEVICE [FLAG...]: with a key derivation that takes no time.
format_by_hand() {
    with_key "$1" luksFormat --type luks2 --offset 4096 --sector-size 4096 --pbkdf pbkdf2 \
        --pbkdf-force-iterations 1000 "${@:2}"
}
random_text() { tr -d - < /proc/sys/kernel/random/uuid; }

# keys KEY [PREVIOUS...]: the Secret of the following CSI calls.
keys() {
    local name=key number=0 value
    SECRETS=''
    for value in "$@"; do
        SECRETS+="secrets { key: '$name' value: '$value' } "
        name=previous-$((++number))
    done
}
# plain COMMAND...: CSI calls for a claim without encryption.
plain() { ENCRYPTED='' SECRETS='' "$@"; }

# download VOLUME FILE: the bytes that the cluster has, without the guest's cache.
download() { nbdcopy "nbd://$SERVER0/$1@ro" "$2"; }
# remember VOLUME; is_unchanged VOLUME
remember() { download "$1" /tmp/before; }
is_unchanged() { download "$1" /tmp/after; cmp /tmp/before /tmp/after || die "$1 has changed"; }
# fits KEY VOLUME
fits() {
    download "$2" /tmp/image || die "cannot read $2"
    with_key "$1" open --test-passphrase /tmp/image
}
# has_slots VOLUME COUNT
has_slots() {
    download "$1" /tmp/image
    [ "$(crypt luksDump /tmp/image | grep -c ': luks2$')" = "$2" ] || die "$1 should have $2 slots"
}

# by_hand VOLUME COMMAND...: runs the command while the volume is $DEV.
by_hand() {
    nbdctl attach "$1" --device "$DEV" --retry-for 60s
    "${@:2}"
    nbdctl detach "$DEV"
}
# opened KEY COMMAND...: runs the command while $DEV is open as /dev/mapper/manual.
opened() {
    with_key "$1" open "$DEV" manual
    "${@:2}"
    crypt close manual
}

KEY=$(random_text)
keys "$KEY"
