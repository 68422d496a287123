"""Tests that `cube cp` preserves files and that hostile archives cannot escape the destination."""

import io
import os
import subprocess
import tarfile
from pathlib import Path
from typing import IO, cast

import pytest

from cube.cli.commands.tasks.cp import RemotePath, _parse_remote_path
from cube.cli.files.archives import (
    LINKS_REPORTED_MAX,
    PARTIAL_SUFFIX,
    READ_BYTES,
    ArchiveRefused,
    pack,
    unpack,
)


def tree(root: Path) -> dict[str, tuple[int, bytes | str | None]]:
    """Return the mode and the content or link target of every path under `root`."""
    found: dict[str, tuple[int, bytes | str | None]] = {}
    for path in sorted(root.rglob("*")):
        content: bytes | str | None = None
        if path.is_symlink():
            content = os.readlink(path)
        elif path.is_file():
            content = path.read_bytes()
        found[str(path.relative_to(root))] = (path.lstat().st_mode, content)
    return found


def make_source(root: Path) -> Path:
    source = root / "source"
    (source / "deep" / "er").mkdir(parents=True)
    (source / "deep" / "er" / "big").write_bytes(os.urandom(3 * READ_BYTES + 17))
    (source / "run").write_text("#!/bin/sh\n")
    (source / "run").chmod(0o755)
    (source / "empty").touch()
    (source / "link").symlink_to("deep/er/big")
    os.link(source / "run", source / "same")
    return source


def test_packed_directory_is_unpacked_unchanged_under_a_new_name(tmp_path: Path) -> None:
    source = make_source(tmp_path)
    out = io.BytesIO()
    packed = pack(source, "whatever", out)
    target = tmp_path / "target"
    target.mkdir()
    out.seek(0)
    unpacked = unpack(out, target, "copy")
    assert tree(target / "copy") == tree(source)
    assert packed.files == 3  # hard links are not counted as files
    assert unpacked.bytes == packed.bytes
    out.seek(0)
    unpack(out, target, "copy")  # overwrite the existing copy
    assert tree(target / "copy") == tree(source)


def test_copying_a_file_overwrites_the_destination_file(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("new")
    (tmp_path / "b").write_text("old")
    out = io.BytesIO()
    pack(tmp_path / "a", "x", out)
    out.seek(0)
    assert unpack(out, tmp_path, "b").files == 1
    assert (tmp_path / "b").read_text() == "new"


@pytest.mark.parametrize("name", ["copy", ""])
def test_archive_of_directory_contents_is_unpacked_completely(tmp_path: Path, name: str) -> None:
    """The test uses the kind of archive that tar produces for `cube cp TASK:. copy`."""
    source = make_source(tmp_path)
    source.chmod(0o777)
    tar_run = subprocess.run(
        ["tar", "-cf", "-", "-C", source, "."], capture_output=True, check=True
    )
    target = tmp_path / "target"
    target.mkdir(mode=0o700)
    unpack(io.BytesIO(tar_run.stdout), target, name, has_top=False)
    assert tree(target / name) == tree(source)
    assert target.stat().st_mode & 0o777 == 0o700  # an existing directory keeps its mode


def test_archive_with_impossible_mtime_or_endless_headers_is_rejected(tmp_path: Path) -> None:
    plain = tarfile.TarInfo("top")
    late, deep = io.BytesIO(), io.BytesIO()
    with tarfile.open(fileobj=late, mode="w", format=tarfile.PAX_FORMAT) as tar:
        plain.pax_headers = {"mtime": "1e300"}
        tar.addfile(plain)
    header = tarfile.TarInfo("././@LongLink")
    header.type, header.size = tarfile.GNUTYPE_LONGNAME, 1
    deep.write((header.tobuf() + b"x".ljust(512, b"\0")) * 5_000)
    for hostile in (late, deep):
        hostile.seek(0)
        with pytest.raises(ArchiveRefused):
            unpack(hostile, tmp_path, "copy")
        assert list(tmp_path.iterdir()) == []


def test_sparse_file_in_archive_is_rejected(tmp_path: Path) -> None:
    """A small archive could otherwise expand into an arbitrarily large file."""
    out = io.BytesIO()
    info = tarfile.TarInfo("top")
    sparse = {"GNU.sparse.major": "0", "GNU.sparse.minor": "1", "GNU.sparse.name": "top"}
    info.pax_headers = {**sparse, "GNU.sparse.size": str(1 << 20), "GNU.sparse.map": "0,0"}
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        tar.addfile(info)
    out.seek(0)
    with pytest.raises(ArchiveRefused, match="is a sparse file"):
        unpack(out, tmp_path, "copy")
    assert list(tmp_path.iterdir()) == []


Member = tuple[str, bytes, str]  # the name, type and link target of an archive member


def header_then_zeros(kind: bytes, size: int, limit: int) -> IO[bytes]:
    """Return an archive whose first header declares a file name that is `size` bytes long.

    The test fails if more than `limit` bytes are read, because the reader would keep them all in
    memory.
    """
    info = tarfile.TarInfo("x")
    info.type, info.size = kind, size
    head = info.tobuf(tarfile.USTAR_FORMAT)

    class Stream(io.RawIOBase):
        given = 0

        def readable(self) -> bool:
            return True

        def read(self, count: int = -1) -> bytes:
            data = head if self.given == 0 else bytes(count)
            self.given += len(data)
            assert self.given <= limit, "it takes what it is given"
            return data

    return cast("IO[bytes]", Stream())


@pytest.mark.parametrize(
    "kind",
    [tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.SOLARIS_XHDTYPE, tarfile.GNUTYPE_LONGNAME,
     tarfile.GNUTYPE_LONGLINK],
)  # fmt: skip
def test_huge_tar_header_is_rejected_before_it_is_read(tmp_path: Path, kind: bytes) -> None:
    stream = header_then_zeros(kind, 7 << 30, 4 << 20)
    with pytest.raises(ArchiveRefused, match=r"header is too large \(7516192768 bytes\)"):
        unpack(stream, tmp_path, "y")


def test_sparse_tar_entries_are_rejected_before_their_metadata_is_read(tmp_path: Path) -> None:
    """Both sparse file formats are tested.

    In the old GNU format, the map of data regions spans several header blocks. In the PAX format,
    the map is stored at the start of the file data.
    """
    old = tarfile.TarInfo("x")
    old.type = tarfile.GNUTYPE_SPARSE
    blocks = bytearray(old.tobuf(tarfile.GNU_FORMAT))
    blocks[482] = 1  # the sparse map continues in the next block
    blocks[148:156] = b"        "
    blocks[148:156] = b"%06o\0 " % sum(blocks)
    with pytest.raises(ArchiveRefused, match="is a sparse file"):
        unpack(io.BytesIO(bytes(blocks) + bytes(1 << 16)), tmp_path, "y")
    out = io.BytesIO()
    new = tarfile.TarInfo("x")
    new.size = 1 << 20
    new.pax_headers = {"GNU.sparse.major": "1", "GNU.sparse.minor": "0", "GNU.sparse.name": "x",
                       "GNU.sparse.realsize": "9"}  # fmt: skip
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        tar.addfile(new, io.BytesIO(b"9999999\n" + b"0\n" * (1 << 19)))
    out.seek(0)
    with pytest.raises(ArchiveRefused, match="is a sparse file"):
        unpack(out, tmp_path, "y")


def test_archive_with_too_many_global_headers_is_rejected(tmp_path: Path) -> None:
    out = io.BytesIO()
    for number in range(200):
        key, value = f"k{number}", "x" * 60_000
        out.write(tarfile.TarInfo.create_pax_global_header({key: value}))
        out.write(tarfile.TarInfo(f"x/{number}").tobuf())
    out.seek(0)
    with pytest.raises(ArchiveRefused, match="global headers"):
        unpack(out, tmp_path, "y")


def archive(*members: Member) -> io.BytesIO:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, kind, link in members:
            info = tarfile.TarInfo(name)
            info.type, info.linkname = kind, link
            data = b"evil" if kind == tarfile.REGTYPE else b""
            info.size, info.mode = len(data), 0o7777
            tar.addfile(info, io.BytesIO(data))
    out.seek(0)
    return out


DIR, FILE, SYM, HARD = tarfile.DIRTYPE, tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE

HOSTILE: list[tuple[Member, ...]] = [
    (("../evil", FILE, ""),),
    (("top/../../evil", FILE, ""),),
    (("/etc/evil", FILE, ""),),
    (("top", SYM, ".."),),
    (("top", SYM, "/etc"),),
    (("top", DIR, ""), ("top/a", SYM, "."), ("top/a/evil", FILE, "")),
    (("top", DIR, ""), ("top/d", DIR, ""), ("top/a", SYM, "d"), ("top/a/evil", FILE, "")),
    (("top", DIR, ""), ("top/a", HARD, "/etc/passwd")),
    (("top", DIR, ""), ("top/a", HARD, "../../secret")),
    (("top", DIR, ""), ("top/l", SYM, "d"), ("top/a", HARD, "top/l")),
]


@pytest.mark.parametrize("members", HOSTILE)
def test_archive_cannot_write_outside_the_destination(
    tmp_path: Path, members: tuple[Member, ...]
) -> None:
    (tmp_path / "secret").write_text("mine")
    inside = tmp_path / "deep" / "inside"
    inside.mkdir(parents=True)
    with pytest.raises(ArchiveRefused):
        unpack(archive(*members), inside, "copy")
    assert not list(tmp_path.rglob("evil"))
    assert (tmp_path / "secret").read_text() == "mine"
    assert {path.name for path in tmp_path.iterdir()} == {"secret", "deep"}


@pytest.mark.parametrize("link", ["/etc", "/", "../../..", "../..", "here/..", "here/../here"])
def test_symlink_pointing_outside_destination_is_skipped_and_other_files_are_copied(
    tmp_path: Path, link: str
) -> None:
    """Hard links to the symlink are skipped too, and no file is written through the symlink.

    `here` points inside the destination, but `here/..` resolves to the parent directory.
    """
    inside = tmp_path / "inside"
    inside.mkdir()
    members = (
        ("top", DIR, ""), ("top/here", SYM, "."), ("top/a", SYM, link), ("top/b", HARD, "top/a"),
        ("top/a/evil", FILE, ""), ("top/z", FILE, ""),
    )  # fmt: skip
    counts = unpack(archive(*members), inside, "copy")
    assert (counts.files, counts.links) == (2, 2)
    assert counts.left_out == [f"top/a -> {link}", "top/b -> top/a"]
    copy = inside / "copy"
    assert not (copy / "a").is_symlink()
    # the link was skipped, so the file is written to a regular directory of the same name
    assert (copy / "a" / "evil").read_bytes() == b"evil"
    assert sorted(path.name for path in copy.iterdir()) == ["a", "here", "z"]
    assert {path.name for path in tmp_path.iterdir()} == {"inside"}


def test_report_of_skipped_links_is_truncated_and_sanitized(tmp_path: Path) -> None:
    bad = "\x1b[2J" + "x" * 90
    members = [("top", DIR, ""), *((f"top/{number}{bad}", SYM, "/") for number in range(50))]
    counts = unpack(archive(*members), tmp_path, "copy")
    assert (counts.links, len(counts.left_out)) == (50, LINKS_REPORTED_MAX)
    assert all("\x1b" not in entry for entry in counts.left_out)


def test_unpack_does_not_write_through_an_existing_symlink(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("mine")
    inside = tmp_path / "inside"
    (inside / "copy").mkdir(parents=True)
    (inside / "copy" / "d").symlink_to(tmp_path)
    with pytest.raises(ArchiveRefused):
        unpack(archive(("top/d/secret", FILE, "")), inside, "copy")
    (inside / "copy" / "f").symlink_to(tmp_path / "secret")
    # this replaces the symlink instead of writing through it
    unpack(archive(("top/f", FILE, "")), inside, "copy")
    assert (tmp_path / "secret").read_text() == "mine"
    assert (inside / "copy" / "f").read_bytes() == b"evil"


def test_unpack_skips_devices_and_clears_setuid_bits(tmp_path: Path) -> None:
    members = (("top", DIR, ""), ("top/dev", tarfile.CHRTYPE, ""), ("top/p", tarfile.FIFOTYPE, ""))
    counts = unpack(archive(*members, ("top/f", FILE, "")), tmp_path, "copy")
    assert (counts.files, counts.skipped) == (1, 2)
    assert [path.name for path in (tmp_path / "copy").iterdir()] == ["f"]
    for path in (tmp_path / "copy", tmp_path / "copy" / "f"):
        assert path.stat().st_mode & 0o7000 == 0


def test_truncated_archive_leaves_the_old_file_intact(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(os.urandom(200_000))
    (tmp_path / "b").write_text("old")
    out = io.BytesIO()
    pack(tmp_path / "a", "x", out)
    for cut in (0, 300, 100_000):
        with pytest.raises(ArchiveRefused):
            unpack(io.BytesIO(out.getvalue()[:cut]), tmp_path, "b")
        assert (tmp_path / "b").read_text() == "old"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("shop.web.0:/etc/x", RemotePath("shop.web.0", "/etc/x")),
        ("shop.web.0:", RemotePath("shop.web.0", ".")),
        ("shop:a:b", RemotePath("shop", "a:b")),
        ("./a:b", None), ("/x/a:b", None), ("a", None), (".", None), (":x", None), ("..", None),
    ],
)  # fmt: skip
def test_copy_argument_is_classified_as_task_path_or_local_path(
    text: str, found: RemotePath | None
) -> None:
    assert _parse_remote_path(text) == found


def test_symlink_to_a_sibling_of_the_destination_is_skipped(tmp_path: Path) -> None:
    counts = unpack(archive(("top", DIR, ""), ("top/a", SYM, "../.ssh/key")), tmp_path, "copy")
    assert counts.left_out == ["top/a -> ../.ssh/key"]


@pytest.mark.parametrize("kind", [SYM, HARD], ids=["symbolic", "hard"])
def test_unpack_does_not_follow_a_link_at_the_temporary_file_path(
    tmp_path: Path, kind: bytes
) -> None:
    victim = tmp_path / "victim"
    victim.write_text("untouched")
    (os.symlink if kind == SYM else os.link)(victim, tmp_path / f"copy{PARTIAL_SUFFIX}")
    unpack(archive(("top", FILE, "")), tmp_path, "copy")
    assert victim.read_text() == "untouched"
    assert (tmp_path / "copy").read_text() == "evil"
