"""Images in an archive go to the cluster without an engine: those of `docker save` and skopeo.

Two forms. The older one has manifest.json and layers that are not compressed; the other is the image
layout of the OCI, whose blobs are sent as they are. Sources: moby's image specification v1.2, "Combined
Image JSON + Filesystem Changeset Format"; opencontainers/image-spec, image-layout.md.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import posixpath
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Iterator, Sequence
from typing import IO, Any

from cube.cli.context import Settings
from cube.cli.exits import FAILED, NOT_FOUND, USAGE, CommandError
from cube.cli.files.archives import ArchiveRefused, BoundedMember, refusing
from cube.cli.images.transfer import Progress, check_rights, own_name, tell
from cube.client.registry import PIECE_BYTES, ClusterRegistry, in_pieces
from cube.client.registry_port import Passed
from cube.model.images.manifests import DOCKER_IMAGE, INDEXES, MANIFEST_BYTES_MAX, parse_manifest
from cube.model.images.repository import BLOB_DIGEST, BLOBS_MAX, digest_of

MEMBERS_MAX = 5 * BLOBS_MAX  # the older form has four for each layer
GZIP_LEVEL = 3  # twice as quick as 6, and 5 % larger
DEPTH_MAX = 3  # of an index in an index
_GZIP, _ZSTD = b"\x1f\x8b", b"\x28\xb5\x2f\xfd"
_DOCKER = "application/vnd.docker."
_CONFIG = f"{_DOCKER}container.image.v1+json"
_LAYER = f"{_DOCKER}image.rootfs.diff.tar.gzip"
_NAMES = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
_HUB = ("docker.io/library/", "docker.io/")  # in front of names that were written without it

Descriptor = dict[str, Any]


class SavedImages:
    """An archive, whose files may come in any order. All methods raise ArchiveRefused."""

    def __init__(self, file: IO[bytes]) -> None:
        self._members: dict[str, tarfile.TarInfo] = {}
        try:
            self._tar = tarfile.open(fileobj=file, mode="r:*", tarinfo=BoundedMember)  # noqa: SIM115
        except tarfile.TarError:
            raise ArchiveRefused("it is not a tar archive") from None
        with refusing():
            for member in self._tar:
                if len(self._members) >= MEMBERS_MAX:
                    raise ArchiveRefused(f"the archive has more than {MEMBERS_MAX} files")
                self._members[posixpath.normpath(member.name)] = member
        self.images = self._named()

    def _named(self) -> dict[str, Descriptor]:
        """By name; what has none is called "". A Descriptor of the older form has Config and Layers."""
        found: dict[str, Descriptor] = {}
        if "manifest.json" in self._members:
            for image in _maps(self.json("manifest.json")):
                for tag in image.get("RepoTags") or [""]:
                    found[_own(str(tag))] = image
        if "index.json" not in self._members:
            if not found:
                raise ArchiveRefused("it has neither manifest.json nor index.json")
            return found
        listed = _maps(_map(self.json("index.json")).get("manifests"))
        for image in listed:
            notes = _map(image.get("annotations"))
            said = [str(notes[key]) for key in _NAMES if key in notes]
            name = next((_own(one) for one in said if ":" in one or "/" in one), "")
            # The name is beside it in manifest.json, where an old engine finds it.
            if not name and len(listed) == 1 and found:
                return dict.fromkeys(found, image)
            found[name] = image
        return found

    def find(self, name: str) -> tarfile.TarInfo | None:
        """Through links, which stand for layers that are there under another name."""
        for _ in range(DEPTH_MAX):
            member = self._members.get(posixpath.normpath(name))
            if member is None or not (member.issym() or member.islnk()):
                return member if member is not None and member.isreg() else None
            beside = posixpath.dirname(member.name) if member.issym() else ""
            name = posixpath.join(beside, member.linkname)
        return None

    def open(self, name: str) -> tuple[IO[bytes], int]:
        """The file and its size."""
        member = self.find(name)
        found = None if member is None else self._tar.extractfile(member)
        if member is None or found is None:
            raise ArchiveRefused(f"it lacks {name[:200]}")
        return found, member.size

    def read(self, name: str) -> bytes:
        file, size_bytes = self.open(name)
        if size_bytes > MANIFEST_BYTES_MAX:
            raise ArchiveRefused(f"{name[:200]} has {size_bytes} bytes")
        return file.read()

    def json(self, name: str) -> object:
        try:
            return json.loads(self.read(name))
        except (ValueError, RecursionError):
            raise ArchiveRefused(f"{name[:200]} is not JSON") from None

    def has_all(self, image: Descriptor) -> bool:
        """An archive may lack platforms that its index lists."""
        if self.find(_blob(image)) is None:
            return False
        tree = _map(self.json(_blob(image)))
        if image.get("mediaType") in INDEXES:
            return True
        parts = [_map(tree.get("config")), *_maps(tree.get("layers"))]
        return all(self.find(_blob(part)) is not None for part in parts)


class _Sender:
    """One image on its way into a repository."""

    def __init__(
        self, saved: SavedImages, registry: ClusterRegistry, repository: str, passed: Passed,
        progress: Progress,
    ) -> None:  # fmt: skip
        self._saved, self._registry, self._repository = saved, registry, repository
        self._passed, self._progress = passed, progress

    def image(self, image: Descriptor, reference: str, depth: int = 0) -> None:
        if "Config" in image:
            self._older(
                str(image["Config"]), [str(one) for one in image.get("Layers") or ()], reference
            )
            return
        data = self._saved.read(_blob(image))
        media_type = parse_manifest(data, str(image.get("mediaType") or "")).media_type
        tree = json.loads(data)
        if media_type in INDEXES:
            self._index(data, tree, media_type, reference, depth)
            return
        config, layers = tree["config"], tree.get("layers") or ()
        if not depth and any(str(layer.get("mediaType")).endswith("tar") for layer in layers):
            self._older(_blob(config), [_blob(layer) for layer in layers], reference)
            return
        self._progress.expect(len(layers), sum(layer["size"] for layer in layers))
        for part in (*layers, config):
            self._file(_blob(part), part["digest"])
        self._manifest(reference, media_type, data)

    def _index(
        self, data: bytes, tree: Descriptor, media_type: str, reference: str, depth: int
    ) -> None:
        """With the platforms that are in the archive."""
        if depth >= DEPTH_MAX:
            raise ArchiveRefused("it has an index in an index in an index")
        listed = tree.get("manifests") or ()
        there = [one for one in listed if self._saved.has_all(one)]
        if not there:
            raise ArchiveRefused("it has no platform of the image whole")
        if len(there) == 1:
            self.image(there[0], reference)
            return
        for one in there:
            self.image(one, one["digest"], depth + 1)
        if len(there) < len(listed):
            data = json.dumps({**tree, "manifests": there}).encode()
        self._manifest(reference, media_type, data)

    def _older(self, config: str, layers: Sequence[str], reference: str) -> None:
        """Layers are compressed on their way, and the manifest is made here."""
        if len(layers) > BLOBS_MAX:
            raise ArchiveRefused(f"an image has more than {BLOBS_MAX} layers")
        self._progress.expect(len(layers))
        described = []
        for layer in layers:
            with _packed(*self._saved.open(layer)) as (file, digest, size_bytes):
                self._blob(digest, size_bytes, file)
            described.append({"mediaType": _LAYER, "size": size_bytes, "digest": digest})
        data = self._saved.read(config)
        digest = digest_of(data)
        self._file(config, digest)
        made = {
            "schemaVersion": 2, "mediaType": DOCKER_IMAGE,
            "config": {"mediaType": _CONFIG, "size": len(data), "digest": digest}, "layers": described,
        }  # fmt: skip
        self._manifest(reference, DOCKER_IMAGE, json.dumps(made).encode())

    def _file(self, name: str, digest: str) -> None:
        file, size_bytes = self._saved.open(name)
        self._blob(digest, size_bytes, file)

    def _blob(self, digest: str, size_bytes: int, file: IO[bytes]) -> None:
        if self._registry.has_blob(self._repository, digest):
            self._passed.there.add(digest)
            return

        def pieces() -> Iterator[bytes]:
            file.seek(0)
            for piece in in_pieces(file.read, size_bytes):
                yield piece
                self._passed.sent_bytes += len(piece)
                self._progress.show(self._passed)

        self._registry.put_blob(self._repository, digest, size_bytes, pieces)
        self._passed.sent.add(digest)
        self._progress.show(self._passed)

    def _manifest(self, reference: str, media_type: str, data: bytes) -> None:
        self._passed.warning = self._registry.put_manifest(
            self._repository, reference, media_type, data
        )
        self._passed.manifest = data


@contextlib.contextmanager
def _packed(layer: IO[bytes], size_bytes: int) -> Iterator[tuple[IO[bytes], str, int]]:
    """The layer compressed, in a temporary file: its digest has to be told before it is sent."""
    start = layer.read(len(_ZSTD))
    layer.seek(0)
    is_packed = start.startswith((_GZIP, _ZSTD))
    packer = zlib.compressobj(GZIP_LEVEL, wbits=31)  # a header of gzip, which has no time then
    digest = hashlib.sha256()
    with tempfile.TemporaryFile() as file:
        for piece in in_pieces(layer.read, size_bytes):
            data = piece if is_packed else packer.compress(piece)
            digest.update(data)
            file.write(data)
        if not is_packed:
            data = packer.flush()
            digest.update(data)
            file.write(data)
        yield file, f"sha256:{digest.hexdigest()}", file.tell()


def _blob(descriptor: Descriptor) -> str:
    digest = str(descriptor.get("digest"))
    if BLOB_DIGEST.fullmatch(digest) is None:
        raise ArchiveRefused(f"{digest[:80]!r} is not a digest")
    return f"blobs/sha256/{digest.partition(':')[2]}"


def _map(value: object) -> Descriptor:
    return value if isinstance(value, dict) else {}


def _maps(value: object) -> list[Descriptor]:
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list) else []


def _own(name: str) -> str:
    """As it was typed: archives have the registry's name in front."""
    prefix = next((one for one in _HUB if name.startswith(one)), "")
    return name.removeprefix(prefix)


def send_archive(settings: Settings, file: str, names: Sequence[str]) -> str:
    """The images that are named, or all; the first one's name. Raises CommandError, ApiProblem, NoAgent."""
    with _opened(file) as opened:
        return _send(settings, opened, "standard input" if file == "-" else file, names)


def send_saved(settings: Settings, image: str) -> None:
    """An image of an engine that cannot reach this program. Raises CommandError, ApiProblem, NoAgent."""
    with subprocess.Popen(["docker", "save", image], stdout=subprocess.PIPE) as saving:
        assert saving.stdout is not None
        with _spooled(saving.stdout) as archive:
            if saving.wait():  # its standard error says more
                raise CommandError(
                    FAILED, f"docker save {image} exited with code {saving.returncode}"
                )
            _send(settings, archive, f"what docker save {image} wrote", [image])


def _send(settings: Settings, archive: IO[bytes], what: str, names: Sequence[str]) -> str:
    """`what`: the archive, for people."""
    try:
        saved = SavedImages(archive)
        chosen = _chosen(saved, names)
        registry = settings.client.registry()
        check_rights(registry, own_name(next(iter(chosen)))[0])
        for name, image in chosen.items():
            repository, tag = own_name(name)
            passed, progress = Passed(), Progress(name)
            try:
                _Sender(saved, registry, repository, passed, progress).image(image, tag)
            finally:
                progress.clear()
            tell(name, passed)
    except (ArchiveRefused, tarfile.TarError, EOFError, zlib.error, ValueError) as error:
        hint = "docker save NAME:TAG | cube image push -"
        raise CommandError(
            USAGE, f"{what} is not an archive of images that can be read", str(error), hint
        ) from None
    return next(iter(chosen))


def _chosen(saved: SavedImages, names: Sequence[str]) -> dict[str, Descriptor]:
    """One image may be given another name."""
    there = saved.images
    if len(names) == 1 and len({id(image) for image in there.values()}) == 1:
        return {names[0]: next(iter(there.values()))}
    wanted = [name if ":" in name.rpartition("/")[2] else f"{name}:latest" for name in names]
    if missing := [name for name in wanted if name not in there]:
        have = ", ".join(filter(None, there))
        raise CommandError(NOT_FOUND, f"the archive has no image {missing[0]}", f"it has {have}")
    if names:
        return {name: there[name] for name in wanted}
    if "" in there:
        hint = "cube image push --file FILE NAME:TAG"
        raise CommandError(USAGE, "the archive does not name its image", hint=hint)
    return there


@contextlib.contextmanager
def _opened(file: str) -> Iterator[IO[bytes]]:
    """Standard input goes to a temporary file first: what lists the layers comes after them."""
    if file != "-":
        try:
            opened = open(file, "rb")  # noqa: SIM115 - closed below
        except OSError as error:
            code = NOT_FOUND if isinstance(error, FileNotFoundError) else USAGE
            raise CommandError(code, f"cannot read {file}: {error.strerror}") from None
        with opened:
            yield opened
        return
    hint = "docker save NAME:TAG | cube image push -"
    if sys.stdin.isatty():
        raise CommandError(USAGE, "standard input is a terminal", hint=hint)
    with _spooled(sys.stdin.buffer) as archive:
        if not archive.read(1):
            raise CommandError(USAGE, "no archive came through standard input", hint=hint)
        archive.seek(0)
        yield archive


@contextlib.contextmanager
def _spooled(stream: IO[bytes]) -> Iterator[IO[bytes]]:
    with tempfile.TemporaryFile() as spooled:
        try:
            shutil.copyfileobj(stream, spooled, PIECE_BYTES)
        except OSError as error:
            what = f"cannot keep the archive in {tempfile.gettempdir()}: {error.strerror}"
            raise CommandError(FAILED, what, hint="TMPDIR=/var/tmp cube image push …") from None
        spooled.seek(0)
        yield spooled
