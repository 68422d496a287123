"""Tests for building and caching the hosts' executable, with tiny packages in local files."""

import hashlib
import io
import tarfile
import zipfile
from compression import zstd
from pathlib import Path

import pytest

import cube
from cube.cli.errors import to_command_error
from cube.onefile import staging
from cube.onefile.downloads import Pin
from cube.onefile.errors import BuildError
from cube.onefile.executables import EXECUTABLES_KEPT, executable_for

read_sources = staging.read_sources


class Laptop:
    """A copy of Cube with two files, and one package that it pins."""

    def __init__(self, directory: Path) -> None:
        self.cache, self.sources = directory / "cache", directory / "cube"
        self.sources.mkdir()
        (self.sources / "__init__.py").write_text('__version__ = "1"\nBUILD = "development"\n')
        (self.sources / "LICENSE").write_text("MIT")
        self.package = directory / "python.conda"
        content, entry = io.BytesIO(), tarfile.TarInfo("bin/python3.15")
        with tarfile.open(fileobj=content, mode="w") as tar:
            tar.addfile(entry, io.BytesIO())
        with zipfile.ZipFile(self.package, "w") as packed:
            packed.writestr("pkg-python.tar.zst", zstd.compress(content.getvalue()))
        self.urls = [self.package.as_uri()]
        sha256 = hashlib.sha256(self.package.read_bytes()).hexdigest()
        self.pins = [Pin("python", "3.15", sha256, self.urls)]


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Laptop:
    laptop = Laptop(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(laptop.cache))
    monkeypatch.setattr(staging, "read_pins", lambda _: laptop.pins)
    monkeypatch.setattr(staging, "read_sources", lambda: read_sources(laptop.sources))
    return laptop


def payload_of(executable: Path) -> dict[str, bytes]:
    data = executable.read_bytes()
    with tarfile.open(fileobj=io.BytesIO(data[data.index(b"\x1f\x8b") :])) as tar:
        return {one.name: file.read() for one in tar if (file := tar.extractfile(one))}


def test_executable_holds_python_and_cube_and_names_its_platform(laptop: Laptop) -> None:
    executable = executable_for("arm64")
    files = payload_of(executable)
    assert set(files) == {
        "bin/cube-python",
        "lib/python3.15/cube/__init__.py",
        "licenses/cube/LICENSE",
    }
    assert b'BUILD = "linux/arm64"' in files["lib/python3.15/cube/__init__.py"]
    assert b" machine=aarch64 " in executable.read_bytes()


def test_executable_holds_only_its_own_architectures_compiled_modules(laptop: Laptop) -> None:
    for architecture in ("amd64", "arm64"):
        directory = laptop.sources / staging.COMPILED / architecture / "library"
        directory.mkdir(parents=True)
        (directory / "module.so").write_text(architecture)
    files = payload_of(executable_for("arm64"))
    modules = {name: data for name, data in files.items() if name.endswith(".so")}
    assert modules == {"lib/python3.15/library/module.so": b"arm64"}


def test_second_call_uses_the_cache_and_reports_nothing(laptop: Laptop) -> None:
    lines: list[str] = []
    first = executable_for("amd64", lines.append)
    assert [line.split()[0] for line in lines] == ["downloading", "packing"]
    assert executable_for("amd64", lines.append) == first and len(lines) == 2


def test_same_sources_with_litter_and_other_modes_give_the_same_bytes(laptop: Laptop) -> None:
    first = executable_for("amd64")
    data = first.read_bytes()
    first.unlink()
    (laptop.sources / "__pycache__").mkdir()
    for name in (".DS_Store", "__init__.py~", "__pycache__/__init__.cpython-314.pyc"):
        (laptop.sources / name).touch()
    (laptop.sources / "LICENSE").chmod(0o700)
    assert executable_for("amd64").read_bytes() == data


def test_changed_sources_give_new_versions_offline_and_old_ones_are_deleted(laptop: Laptop) -> None:
    versions = set()
    for number in range(EXECUTABLES_KEPT + 1):
        (laptop.sources / "new.py").write_text(f"{number}")
        versions.add(payload_of(executable_for("amd64"))["lib/python3.15/cube/__init__.py"])
        laptop.package.unlink(missing_ok=True)
    assert len(versions) == EXECUTABLES_KEPT + 1
    assert len(list(laptop.cache.glob("*/cube-*"))) == EXECUTABLES_KEPT


def test_damaged_download_in_the_cache_is_replaced(laptop: Laptop) -> None:
    executable_for("amd64")
    [cached] = laptop.cache.glob("*/downloads/*")
    cached.write_bytes(b"")
    assert "bin/cube-python" in payload_of(executable_for("arm64"))


def test_package_that_has_left_its_mirror_comes_from_the_next_url(laptop: Laptop) -> None:
    laptop.urls.insert(0, "file:///nonexistent.conda")
    assert "bin/cube-python" in payload_of(executable_for("amd64"))


@pytest.mark.parametrize(("is_offline", "why"), [(True, "refused"), (False, "checksum")])
def test_failed_download_is_explained_and_caches_nothing(
    laptop: Laptop, is_offline: bool, why: str
) -> None:
    laptop.package.write_bytes(b"another file")
    if is_offline:
        laptop.urls[0] = "https://127.0.0.1:1/python.conda"
    with pytest.raises(BuildError) as raised:
        executable_for("amd64")
    shown = to_command_error(raised.value)
    assert shown and "cannot download python" in shown.what and why in shown.why and shown.hint
    assert not [path for path in laptop.cache.rglob("*") if path.is_file()]


def test_cache_that_cannot_be_written_is_explained(laptop: Laptop) -> None:
    laptop.cache.touch()
    with pytest.raises(BuildError) as raised:
        executable_for("amd64")
    assert str(laptop.cache) in raised.value.why and "XDG_CACHE_HOME" in raised.value.hint


def test_single_file_offers_itself_for_its_own_architecture_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (program := tmp_path / "cube").touch()
    monkeypatch.setattr(cube, "BUILD", "linux/amd64")
    monkeypatch.setenv("CUBE_PROGRAM", str(program))
    assert executable_for("amd64") == program
    with pytest.raises(BuildError, match="no executable for arm64 hosts"):
        executable_for("arm64")
    monkeypatch.delenv("CUBE_PROGRAM")
    with pytest.raises(BuildError, match="no executable for amd64 hosts"):
        executable_for("amd64")
