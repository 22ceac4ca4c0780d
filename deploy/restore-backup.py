#!/usr/bin/env python3
"""Restores a backup to a sparse raw image, without Cinderblock.

Needs the Debian packages python3-cryptography and python3-zstandard. Copy a repository in S3 to a
directory first. docs/internals/REPOSITORY.md describes the format.
"""

import argparse
import contextlib
import json
import re
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import zstandard
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

CHUNK_BYTES = 65536
PAGE_CHUNKS = 4096
CONTENT_BYTES_MAX = {b"C": CHUNK_BYTES, b"P": 26 * PAGE_CHUNKS, b"I": 8 << 20, b"M": 1 << 20}


class DamageError(ValueError):
    pass


class Volume:
    def __init__(self, root: Path, key: bytes, directory: str) -> None:
        self.root, self.key, self.directory = root, key, directory

    def derive(self, info: str) -> bytes:
        return bytes(HKDF(SHA256(), 32, b"cinderblock backup 1", info.encode()).derive(self.key))

    def piece(self, name: str, role: bytes, number: int, offset: int, length: int) -> bytes:
        path, limit = f"{self.directory}/{name}", CONTENT_BYTES_MAX[role]
        with (self.root / path).open("rb") as file:
            file.seek(offset)
            sealed = file.read(min(length, limit + 17))
        cipher = AESGCM(self.derive(f"object:{path}"))
        nonce, associated = offset.to_bytes(12, "big"), role + number.to_bytes(8, "big")
        try:
            plain = bytes(cipher.decrypt(nonce, sealed, associated))
        except InvalidTag:
            raise DamageError(f"{path} is damaged at offset {offset}; try another backup") from None
        if plain[0] == 0:
            return plain[1:]
        return bytes(zstandard.ZstdDecompressor().stream_reader(plain[1:]).read(limit))

    def backups(self) -> list[Path]:
        """The manifests of the complete backups, newest first."""
        files = (self.root / self.directory).glob("backups/*")
        complete = [it for it in files if re.fullmatch("[0-9a-f]{16}-[0-9a-f]{32}", it.name)]
        return sorted(complete, key=lambda it: (it.name[:16], -it.stat().st_mtime), reverse=True)

    def has_name(self, name: str) -> bool:
        for file in self.backups():
            with contextlib.suppress(DamageError):
                manifest = self.manifest(file)
                return bool(manifest.get("name", manifest["volume"]) == name)
        return self.derive(f"volume:{name}")[:16].hex() == self.directory

    def manifest(self, file: Path) -> dict[str, Any]:
        content = self.piece(f"backups/{file.name}", b"M", 0, 0, file.stat().st_size)
        manifest = dict(json.loads(content))
        if manifest["version"] != 1:
            sys.exit(f"the backup has format version {manifest['version']}; use a newer script")
        return manifest

    def chunks(self, section: int, index: dict[str, Any]) -> Iterator[tuple[int, bytes]]:
        def read(role: bytes, number: int, place: dict[str, Any]) -> bytes:
            name = f"packs/{section:02x}/{place['pack']}"
            return self.piece(name, role, number, place["offset"], place["length"])

        for page, place in json.loads(read(b"I", section, index))["pages"].items():
            number, end = int(page) * PAGE_CHUNKS, 0
            entries = struct.iter_unpack(">H16siI", read(b"P", int(page), place))
            for skip, pack, distance, length in entries:
                number += skip
                chunk = {"pack": pack.hex(), "offset": end + distance, "length": length}
                yield number, read(b"C", number, chunk)
                number, end = number + 1, end + distance + length


def find(root: Path, key: bytes, name: str, backup_id: str) -> tuple[Volume, dict[str, Any]]:
    """The backup with this ID, or else the newest of the volumes that have this name."""
    found = []
    for directory in root.glob("[0-9a-f]" * 32):
        volume = Volume(root, key, directory.name)
        files = [it for it in volume.backups() if backup_id in ("", it.name[17:])]
        if files and (backup_id or volume.has_name(name)):
            found.append((files[0], volume))
    if not found:
        sys.exit("no such backup; check the directory, the key, the volume's name and the ID")
    *others, (file, volume) = sorted(found, key=lambda it: it[0].name)
    for other, _ in others:
        print(f"warning: backup {other.name[17:]} is of another volume {name}", file=sys.stderr)
    return volume, volume.manifest(file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", type=Path, help="the directory with repository.json")
    parser.add_argument("key_file", type=Path)
    parser.add_argument("volume", help="the name of the volume in its newest backup")
    parser.add_argument("image", type=Path, help="the file to create")
    parser.add_argument("id", nargs="?", default="", help="the backup's ID; default: the newest")
    args = parser.parse_args()
    key = args.key_file.read_bytes()
    key = key if len(key) == 32 else bytes.fromhex(key.decode("utf-8-sig"))
    volume, manifest = find(args.repository, key, args.volume, args.id)
    args.image.touch(mode=0o600, exist_ok=False)
    try:
        with args.image.open("wb") as image:
            image.truncate(manifest["snapshot"]["size"])
            for section, index in manifest["sections"].items():
                for number, content in volume.chunks(int(section), index):
                    image.seek(number * CHUNK_BYTES)
                    image.write(content)
    except BaseException:
        # An unfinished image has its full size, and would look complete.
        args.image.unlink()
        raise
    print(f"restored backup {manifest['id']} of {manifest['snapshot']['created']}")


if __name__ == "__main__":
    try:
        main()
    except (OSError, ValueError) as error:
        sys.exit(f"cannot restore the backup: {error}")
