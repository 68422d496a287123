"""Tests for bundles: what a node accepts, how it reads packs, and which parts of a volume it reads."""

import hashlib
import json
import os
import random
from pathlib import Path

import pytest

from cube.cli.files import bundles as sending
from cube.data.deploys.surveys import roots_of
from cube.data.specs.project_files import MANIFEST, Record, encode_manifest, mark_of
from cube.drivers.docker.storage.bundles import PackReader
from cube.drivers.docker.storage.edits import EditFinder
from cube.model.errors import DriverFailed
from cube.model.images.repository import Blob
from cube.model.storage.bundles import Listing, encode_listing, parse_listing

EMPTY = hashlib.sha256(b"").hexdigest()
PACK = Blob(f"sha256:{'1' * 64}", 1 << 30)


def file(name: str, mode: int = 0o644, size: int = 0) -> list[object]:
    return [name, "f", mode, size, EMPTY]


@pytest.mark.parametrize(
    "listing",
    [
        {"entries": [file("../x")]},
        {"entries": [file("/etc/passwd")]},
        {"entries": [file("/" + b"../x".hex())]},
        {"entries": [file("a\0b")]},
        {"entries": [file("x" * 256)]},
        {"entries": [file(""), file("a")]},
        {"entries": [["", "l", 0o777, 0, "", "/"]]},
        {"entries": [["a", "l", 0o777, 0, "", "/etc"], file("a/passwd")]},
        {"entries": [["a", "d", 0o755], ["a", "l", 0o777, 0, "", "/etc"], file("a/passwd")]},
        {"entries": [file("a/b")]},
        {"entries": [file("a", 0o4755)]},
        {"entries": [], "mode": 0o4755},
        {"entries": [file("a", 0o2755)]},
        {"entries": [["null", "c", 0o666]]},
        {"entries": [file("a", size=1 << 40)]},
        {"entries": [file("a", size=1), file("b", size=-1)]},
        {"entries": [file("a", size=5 << 30)], "packs": [[PACK.digest, 1 << 30]] * 5},
        {"entries": [file("a", size=7)], "packs": [[f"sha256:{'2' * 64}", 7]]},
    ],
)
def test_listing_that_could_escape_or_fill_the_disk_or_read_other_blobs_is_rejected(
    listing: object,
) -> None:
    with pytest.raises(ValueError, match=r"invalid|Invalid|wrong|too large|does not contain"):
        parse_listing(json.dumps(listing).encode(), [PACK])


def listing_of(top: Path, files: dict[str, bytes]) -> Listing:
    for name, data in files.items():
        (top / name).write_bytes(data)
    return sending.make_bundle(
        top, [(name, os.lstat(top / name)) for name in files], 0o755, {}
    ).listing


def test_changed_file_changes_one_pack_and_reading_it_fetches_only_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "PACK_BYTES", 1000)
    files = {f"{n}": random.Random(n).randbytes(n % 7 * 50) for n in range(100)}
    before = listing_of(tmp_path, files)
    files["50"] = bytes(50)
    listing = listing_of(tmp_path, files)
    assert parse_listing(encode_listing(listing), listing.packs) == listing
    [changed] = set(listing.packs) - set(before.packs)

    whole, packs = b"".join(files.values()), {}
    for pack in listing.packs:
        packs[pack], whole = whole[: pack.size_bytes], whole[pack.size_bytes :]
    assert len(packs) > 5
    for step in (1, 9):
        reader = PackReader(listing, lambda pack: iter([packs[pack][:7], packs[pack][7:]]))
        for entry in listing.entries[::step]:
            assert b"".join(reader.read(entry)) == files[entry.name]
    reader = PackReader(listing, lambda pack: map({changed: packs[changed]}.__getitem__, [pack]))
    assert b"".join(reader.read(listing.entries[50])) == bytes(50)
    with pytest.raises(DriverFailed, match="damaged"):
        list(
            PackReader(listing, lambda pack: iter([bytes(pack.size_bytes)])).read(
                listing.entries[1]
            )
        )


@pytest.mark.parametrize(
    ("names", "roots"),
    [
        ([], []),
        (["a/b", "a/b/c", "d"], ["a/b", "d"]),
        ([f"a/b/{n}" for n in range(99)] + ["c"], ["a/b", "c"]),
        ([f"{n}" for n in range(99)], [""]),
        (["a/\udcff/b"], ["a"]),
        (["\udcff", "a"], [""]),
    ],
)
def test_survey_reads_few_archives_that_contain_all_names(
    names: list[str], roots: list[str]
) -> None:
    assert roots_of(names) == roots


def test_large_copy_is_unchanged_until_a_look_after_its_task_has_ended_finds_a_write(
    tmp_path: Path,
) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "link").symlink_to("empty")
    files = {f"{n}": b"x" for n in range(1000)} | {"large": bytes(5 << 20), "\udcff": b""}
    listing_of(tmp_path, files)
    found = [(name, os.lstat(tmp_path / name)) for name in ("empty", "link", *files)]
    entries = sending.make_bundle(tmp_path, found, 0o755, {}).listing.entries
    (tmp_path / MANIFEST).write_bytes(
        encode_manifest({e.name: Record(mark_of(e)) for e in entries})
    )
    finder = EditFinder()
    assert finder.is_unchanged(str(tmp_path), {"task"})
    (tmp_path / "500").write_bytes(b"written")
    assert not finder.is_unchanged(str(tmp_path), set())
