#!/usr/bin/env python3
"""Restores a backup to a sparse raw image, without Cinderblock.

Needs the Debian packages python3-cryptography and python3-zstandard. Copy a repository in S3 to a
directory first. docs/internals/REPOSITORY.md describes the format.
"""

import argparse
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


class Volume:
    def __init__(self, root: Path, key_file: Path, name: str) -> None:
        key = key_file.read_bytes()
        self.key = key if len(key) == 32 else bytes.fromhex(key.decode("utf-8-sig"))
        self.root = root
        self.directory = self.derive(f"volume:{name}")[:16].hex()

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
            sys.exit(f"{path} is damaged at offset {offset}; try another backup")
        if plain[0] == 0:
            return plain[1:]
        return bytes(zstandard.ZstdDecompressor().stream_reader(plain[1:]).read(limit))

    def manifest(self, backup_id: str) -> dict[str, Any]:
        files = (self.root / self.directory).glob("backups/*")
        complete = [it for it in files if re.fullmatch("[0-9a-f]{16}-[0-9a-f]{32}", it.name)]
        wanted = [it for it in complete if backup_id in ("", it.name[17:])]
        if not wanted:
            sys.exit("no such backup; check the directory, the key, the volume's name and the ID")
        newest = max(wanted, key=lambda it: (it.name[:16], -it.stat().st_mtime))
        content = self.piece(f"backups/{newest.name}", b"M", 0, 0, newest.stat().st_size)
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("repository", type=Path, help="the directory with repository.json")
    parser.add_argument("key_file", type=Path)
    parser.add_argument("volume", help="the name of the volume")
    parser.add_argument("image", type=Path, help="the file to create")
    parser.add_argument("id", nargs="?", default="", help="the backup's ID; default: the newest")
    args = parser.parse_args()
    volume = Volume(args.repository, args.key_file, args.volume)
    manifest = volume.manifest(args.id)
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
