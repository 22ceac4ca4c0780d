# shellcheck shell=bash
# Follows docker.sh.
SHOP=$NBD_DOCKER_KEY_DIR/shop
has_no_mapping || die "a mapping remains"

step "a missing key, or a name outside the directory of keys, creates nothing"
for name in missing ../keys/shop ..; do
    refuses 1 key docker volume create -d cinderblock -o size=16MiB -o key=$name typo
done
[ "$(docker volume ls -q | xargs)" = "clone small" ]

step "a new volume has its header before its first mount"
docker volume create -d cinderblock -o size=16MiB -o key=shop secret
fits "$KEY" docker/secret
call Mount secret a
TEXT=$(random_text)
echo "$TEXT" > "$POINTS/secret/data/text"
call Unmount secret a
wait_for has_devices 0
remember docker/secret
if grep -qF "$TEXT" /tmp/before; then die "the volume has plain text"; fi

step "a label cannot name a key outside that directory"
nbdctl volume clone docker/secret docker/bad --label cinderblock/encryption=../keys/shop
refuses 1 key call Mount bad a

step "a wrong key changes nothing, and an earlier one is replaced"
random_text > "$SHOP/key"
refuses 1 "no listed key" call Mount secret a
wait_for has_devices 0
is_unchanged docker/secret
echo "$KEY" > "$SHOP/previous-1"
call Mount secret a
grep -q "$TEXT" "$POINTS/secret/data/text"
fits "$(< "$SHOP/key")" docker/secret
has_slots docker/secret 1
if grep -rlF -e "$KEY" -f "$SHOP/key" /tmp/*.log /run/cinderblock; then die "a file has a key"; fi

step "unmounting and deleting need no key"
rm -r "$SHOP"
call Unmount secret a
nbdctl volume rm docker/bad --yes
docker volume rm secret
wait_for has_devices 0
has_no_mapping
