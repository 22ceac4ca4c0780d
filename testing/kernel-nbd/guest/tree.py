"""Makes a tree with small files, a large file, a sparse file and links, or checks it.

tree.py make DIRECTORY NOTES FILES LARGE_MIB
tree.py check DIRECTORY NOTES
"""

import hashlib
import json
import os
import random
import sys
from pathlib import Path

DIRECTORIES = 7
SMALL_SIZES = (0, 1, 511, 4096, 5000, 70000)

# The only data in the sparse file. The check includes a margin of zeroes on both sides.
ISLAND_OFFSET, ISLAND_BYTES, MARGIN_BYTES = 16 << 20, 32768, 4096


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def small_file(number: int) -> str:
    return f"sub{number % 3}/f{number}"


def make(top: Path, notes: Path, count: int, large_mib: int) -> None:
    files: dict[str, str] = {}

    def put(name: str, size: int) -> None:
        data = os.urandom(size)
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(data)
        files[name] = digest(data)

    for number in range(count):
        put(f"d{number % DIRECTORIES}/{small_file(number)}", random.choice(SMALL_SIZES))
    for number in range(DIRECTORIES):
        original = f"d{number}/{small_file(number)}"
        (top / f"d{number}/link").symlink_to(small_file(number))
        (top / f"d{number}/hard").hardlink_to(top / original)
        files[f"d{number}/hard"] = files[original]
    put("large", large_mib << 20)
    island, margin = os.urandom(ISLAND_BYTES), bytes(MARGIN_BYTES)
    with (top / "hole").open("wb") as sparse:
        sparse.truncate(1 << 30)
        sparse.seek(ISLAND_OFFSET)
        sparse.write(island)
    notes.write_text(json.dumps({"files": files, "hole": digest(margin + island + margin)}))
    print(f"   {len(files)} files")


def check(top: Path, notes: Path) -> None:
    expected = json.loads(notes.read_text())
    files = expected["files"]
    wrong = [name for name in files if digest((top / name).read_bytes()) != files[name]]
    for number in range(DIRECTORIES):
        if os.readlink(top / f"d{number}/link") != small_file(number):
            wrong.append(f"d{number}/link")
    with (top / "hole").open("rb") as sparse:
        sparse.seek(ISLAND_OFFSET - MARGIN_BYTES)
        if digest(sparse.read(ISLAND_BYTES + 2 * MARGIN_BYTES)) != expected["hole"]:
            wrong.append("hole")
    if wrong:
        sys.exit(f"   {len(wrong)} differ: {' '.join(wrong[:10])}")


match sys.argv[1:]:
    case ["make", top, notes, count, large_mib]:
        make(Path(top), Path(notes), int(count), int(large_mib))
    case ["check", top, notes]:
        check(Path(top), Path(notes))
    case _:
        sys.exit(__doc__)
