"""Random trees of files, with the names that look like data, like generated files, and like neither."""

import io
import random
import tarfile
from pathlib import PurePosixPath
from typing import NamedTuple

_DIRECTORIES = ("cache", "sessions", "uploads", "node_modules", "static", "build", ".git", "a b", "ü")
_FILES = ("home.html", "orders.log", "1.json", "a.png", "rows.db", "rows.db-wal", ".keep", "x.pid", "n" * 120)


class Entry(NamedTuple):
    """A file, a directory or a symbolic link. `contents` is the target of a link."""

    type: bytes
    contents: bytes = b""
    mode: int = 0o644
    owner: int = 0


Tree = dict[str, Entry]
"""The entries by relative path. That of the root is `.`."""


def make_tree(seed: int, owners: tuple[int, ...] = (0, 1234, 70000)) -> Tree:
    chance = random.Random(seed)
    tree = {".": Entry(tarfile.DIRTYPE, mode=0o750, owner=chance.choice(owners))}

    for _ in range(30):
        parent = PurePosixPath(chance.choice([path for path in tree if tree[path].type == tarfile.DIRTYPE]))
        owner = chance.choice(owners)
        kind = chance.choice((tarfile.DIRTYPE, tarfile.REGTYPE, tarfile.REGTYPE, tarfile.SYMTYPE))

        if kind == tarfile.DIRTYPE:
            entry = Entry(kind, mode=chance.choice((0o700, 0o755, 0o1777)), owner=owner)
        elif kind == tarfile.SYMTYPE:
            entry = Entry(kind, chance.choice((b"a.png", b"../missing", b"/etc/passwd")), 0o777, owner)
        else:
            contents = chance.randbytes(chance.choice((0, 10, 100_000)))
            entry = Entry(kind, contents, chance.choice((0o400, 0o644, 0o755)), owner)

        name = chance.choice(_DIRECTORIES if kind == tarfile.DIRTYPE else _FILES)
        tree.setdefault(str(parent / name), entry)
    return tree


def pack_tree(tree: Tree, root: str) -> bytes:
    """Return a tar archive that has the tree in the directory `root`."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, entry in tree.items():
            member = tarfile.TarInfo(str(PurePosixPath(root, path)))
            member.type, member.mode, member.uid, member.gid = (
                entry.type,
                entry.mode,
                entry.owner,
                entry.owner,
            )
            if member.issym():
                member.linkname = entry.contents.decode()
            else:
                member.size = len(entry.contents)
            archive.addfile(member, io.BytesIO(entry.contents))
    return buffer.getvalue()


def read_tree(archive: tarfile.TarFile) -> Tree:
    """Return the tree in the only top directory of an archive."""
    tree = {}
    for member in archive:
        file = archive.extractfile(member) if member.isfile() else None
        contents = file.read() if file else member.linkname.encode()
        tree[member.name.partition("/")[2] or "."] = Entry(
            member.type, contents, member.mode & 0o7777, member.uid
        )
    return tree
