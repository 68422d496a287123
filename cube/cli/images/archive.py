"""Push images from a `docker save` or skopeo archive to the cluster, without a Docker Engine.

Two formats are supported. The legacy format has manifest.json and uncompressed layers. The OCI
image layout has blobs, which are sent unchanged. Sources: moby's image specification v1.2,
"Combined Image JSON + Filesystem Changeset Format"; opencontainers/image-spec, image-layout.md.
"""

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
from cube.cli.files.archives import ArchiveRefused, BoundedMember, rejecting_malformed_archives
from cube.cli.images.transfer import Progress, check_rights, cluster_image_name, print_push_summary
from cube.client.registry import PIECE_BYTES, ClusterRegistry, read_chunks
from cube.client.registry_port import Passed
from cube.model.images.manifests import DOCKER_IMAGE, INDEXES, MANIFEST_BYTES_MAX, parse_manifest
from cube.model.images.repository import BLOB_DIGEST, BLOBS_MAX, digest_of

MEMBERS_MAX = 5 * BLOBS_MAX  # the legacy archive format has four tar members per image layer
# this compression level is twice as fast as level 6, and its output is only 5% larger
GZIP_LEVEL = 3
DEPTH_MAX = 3  # maximum nesting of image indexes
_GZIP = b"\x1f\x8b"
_ZSTD = b"\x28\xb5\x2f\xfd"
_DOCKER = "application/vnd.docker."
_CONFIG = f"{_DOCKER}container.image.v1+json"
_LAYER = f"{_DOCKER}image.rootfs.diff.tar.gzip"
_NAMES = ("io.containerd.image.name", "org.opencontainers.image.ref.name")
# Docker Hub prefixes that are added to unqualified image names
_HUB = ("docker.io/library/", "docker.io/")

Descriptor = dict[str, Any]


class SavedImages:
    """An image archive whose files may appear in any order.

    All methods may raise ArchiveRefused.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._members: dict[str, tarfile.TarInfo] = {}
        try:
            self._tar = tarfile.open(fileobj=file, mode="r:*", tarinfo=BoundedMember)  # noqa: SIM115
        except tarfile.TarError:
            raise ArchiveRefused("it is not a tar archive") from None
        with rejecting_malformed_archives():
            for member in self._tar:
                if len(self._members) >= MEMBERS_MAX:
                    raise ArchiveRefused(f"the archive has more than {MEMBERS_MAX} files")
                self._members[posixpath.normpath(member.name)] = member
        self.images = self._images_by_name()

    def _images_by_name(self) -> dict[str, Descriptor]:
        """Return a mapping from names to the archive's images, using "" for an unnamed image.

        Descriptors in the legacy format have the keys Config and Layers.
        """
        found: dict[str, Descriptor] = {}
        if "manifest.json" in self._members:
            for image in _as_dicts(self.json("manifest.json")):
                for tag in image.get("RepoTags") or [""]:
                    found[_strip_hub_prefix(str(tag))] = image
        if "index.json" not in self._members:
            if not found:
                raise ArchiveRefused("it has neither manifest.json nor index.json")
            return found
        listed = _as_dicts(_as_dict(self.json("index.json")).get("manifests"))
        for image in listed:
            annotations = _as_dict(image.get("annotations"))
            names = [str(annotations[key]) for key in _NAMES if key in annotations]
            name = next(
                (_strip_hub_prefix(item) for item in names if ":" in item or "/" in item), ""
            )
            # The image name appears only in manifest.json, which is where older Docker Engines look
            # for it.
            if not name and len(listed) == 1 and found:
                return dict.fromkeys(found, image)
            found[name] = image
        return found

    def find(self, name: str) -> tarfile.TarInfo | None:
        """Return the regular file called `name`, following links, or None if there is none.

        Archives use links for layers that are already stored under another name.
        """
        for _ in range(DEPTH_MAX):
            member = self._members.get(posixpath.normpath(name))
            if member is None or not (member.issym() or member.islnk()):
                return member if member is not None and member.isreg() else None
            link_directory = posixpath.dirname(member.name) if member.issym() else ""
            name = posixpath.join(link_directory, member.linkname)
        return None

    def open(self, name: str) -> tuple[IO[bytes], int]:
        """Open a file in the archive and return it with its size in bytes."""
        member = self.find(name)
        found = None if member is None else self._tar.extractfile(member)
        if member is None or found is None:
            raise ArchiveRefused(f"{name[:200]} is missing")
        return found, member.size

    def read(self, name: str) -> bytes:
        file, size_bytes = self.open(name)
        if size_bytes > MANIFEST_BYTES_MAX:
            raise ArchiveRefused(f"{name[:200]} is too large ({size_bytes} bytes)")
        return file.read()

    def json(self, name: str) -> object:
        try:
            return json.loads(self.read(name))
        except ValueError, RecursionError:
            raise ArchiveRefused(f"{name[:200]} is not JSON") from None

    def has_all(self, image: Descriptor) -> bool:
        """Return True if the archive contains all parts of an image.

        An image index may list platforms that are missing from the archive.
        """
        if self.find(_blob(image)) is None:
            return False
        tree = _as_dict(self.json(_blob(image)))
        if image.get("mediaType") in INDEXES:
            return True
        parts = [_as_dict(tree.get("config")), *_as_dicts(tree.get("layers"))]
        return all(self.find(_blob(part)) is not None for part in parts)


class _Sender:
    """An uploader that pushes one image from an archive to a repository."""

    def __init__(
        self,
        saved: SavedImages,
        registry: ClusterRegistry,
        repository: str,
        passed: Passed,
        progress: Progress,
    ) -> None:
        self._saved = saved
        self._registry = registry
        self._repository = repository
        self._passed = passed
        self._progress = progress

    def image(self, image: Descriptor, reference: str, depth: int = 0) -> None:
        if "Config" in image:
            self._legacy_image(
                str(image["Config"]), [str(item) for item in image.get("Layers") or ()], reference
            )
            return
        data = self._saved.read(_blob(image))
        media_type = parse_manifest(data, str(image.get("mediaType") or "")).media_type
        tree = json.loads(data)
        if media_type in INDEXES:
            self._index(data, tree, media_type, reference, depth)
            return
        config = tree["config"]
        layers = tree.get("layers") or ()
        if not depth and any(str(layer.get("mediaType")).endswith("tar") for layer in layers):
            self._legacy_image(_blob(config), [_blob(layer) for layer in layers], reference)
            return
        self._progress.expect(len(layers), sum(layer["size"] for layer in layers))
        for part in (*layers, config):
            self._file(_blob(part), part["digest"])
        self._manifest(reference, media_type, data)

    def _index(
        self, data: bytes, tree: Descriptor, media_type: str, reference: str, depth: int
    ) -> None:
        """Push an image index, restricted to the platforms that are present in the archive."""
        if depth >= DEPTH_MAX:
            raise ArchiveRefused("its image indexes are nested too deeply")
        listed = tree.get("manifests") or ()
        available = [item for item in listed if self._saved.has_all(item)]
        if not available:
            raise ArchiveRefused("it does not contain a complete image for any platform")
        if len(available) == 1:
            self.image(available[0], reference)
            return
        for item in available:
            self.image(item, item["digest"], depth + 1)
        if len(available) < len(listed):
            data = json.dumps({**tree, "manifests": available}).encode()
        self._manifest(reference, media_type, data)

    def _legacy_image(self, config: str, layers: Sequence[str], reference: str) -> None:
        """Push a legacy-format image, compressing its layers and generating its manifest."""
        if len(layers) > BLOBS_MAX:
            raise ArchiveRefused(f"an image has more than {BLOBS_MAX} layers")
        self._progress.expect(len(layers))
        described = []
        for layer in layers:
            with _compressed(*self._saved.open(layer)) as (file, digest, size_bytes):
                self._blob(digest, size_bytes, file)
            described.append({"mediaType": _LAYER, "size": size_bytes, "digest": digest})
        data = self._saved.read(config)
        digest = digest_of(data)
        self._file(config, digest)
        manifest = {
            "schemaVersion": 2,
            "mediaType": DOCKER_IMAGE,
            "config": {"mediaType": _CONFIG, "size": len(data), "digest": digest},
            "layers": described,
        }
        self._manifest(reference, DOCKER_IMAGE, json.dumps(manifest).encode())

    def _file(self, name: str, digest: str) -> None:
        file, size_bytes = self._saved.open(name)
        self._blob(digest, size_bytes, file)

    def _blob(self, digest: str, size_bytes: int, file: IO[bytes]) -> None:
        if self._registry.has_blob(self._repository, digest):
            self._passed.there.add(digest)
            return

        def pieces() -> Iterator[bytes]:
            file.seek(0)
            for piece in read_chunks(file.read, size_bytes):
                yield piece
                self._passed.sent_bytes += len(piece)
                self._progress.show(self._passed)

        self._registry.put_blob(self._repository, digest, size_bytes, pieces)
        self._passed.sent.add(digest)
        self._progress.show(self._passed)

    def _manifest(self, reference: str, media_type: str, data: bytes) -> None:
        self._passed.warning = self._registry.put_manifest(
            self._repository, reference, media_type, data, is_build=self._passed.is_build
        )
        self._passed.manifest = data


@contextlib.contextmanager
def _compressed(layer: IO[bytes], size_bytes: int) -> Iterator[tuple[IO[bytes], str, int]]:
    """Compress a layer into a temporary file and yield the file, its digest and its size.

    The temporary file is needed because the digest must be sent before the data.
    """
    start = layer.read(len(_ZSTD))
    layer.seek(0)
    is_packed = start.startswith((_GZIP, _ZSTD))
    # wbits=31 writes a gzip header without a timestamp
    packer = zlib.compressobj(GZIP_LEVEL, wbits=31)
    digest = hashlib.sha256()
    with tempfile.TemporaryFile() as file:
        for piece in read_chunks(layer.read, size_bytes):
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


def _as_dict(value: object) -> Descriptor:
    return value if isinstance(value, dict) else {}


def _as_dicts(value: object) -> list[Descriptor]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _strip_hub_prefix(name: str) -> str:
    """Strip the Docker Hub prefix that archives add to an image name."""
    prefix = next((item for item in _HUB if name.startswith(item)), "")
    return name.removeprefix(prefix)


def send_archive(settings: Settings, file: str, names: Sequence[str]) -> list[str]:
    """Push the named images from an archive, or all of its images if no names are given.

    Return their names. May raise CommandError, ApiProblem or NoAgent.
    """
    with _opened(file) as opened:
        return list(_send(settings, opened, "standard input" if file == "-" else file, names))


def send_saved(settings: Settings, image: str, source: str, *, is_build: bool = False) -> str:
    """Export the local image `source` with `docker save`, push it as `image`, and return its digest.

    This is used when the Docker Engine cannot connect to this process. May raise CommandError,
    ApiProblem or NoAgent.
    """
    with subprocess.Popen(["docker", "save", source], stdout=subprocess.PIPE) as saving:
        assert saving.stdout is not None
        with _spooled(saving.stdout) as archive:
            if saving.wait():  # docker has already printed the details to stderr
                raise CommandError(
                    FAILED, f"docker save {image} exited with code {saving.returncode}"
                )
            what = f"the output of docker save {image}"
            [digest] = _send(settings, archive, what, [image], is_build=is_build).values()
            return digest


def _send(
    settings: Settings,
    archive: IO[bytes],
    what: str,
    names: Sequence[str],
    *,
    is_build: bool = False,
) -> dict[str, str]:
    """Push the selected images, and return their digests by name.

    `what` identifies the archive in error messages.
    """
    digests = {}
    try:
        saved = SavedImages(archive)
        chosen = _select_images(saved, names)
        registry = settings.client.registry()
        check_rights(registry, cluster_image_name(next(iter(chosen)))[0])
        for name, image in chosen.items():
            repository, tag = cluster_image_name(name)
            passed = Passed(is_build)
            progress = Progress(name)
            try:
                _Sender(saved, registry, repository, passed, progress).image(image, tag)
            finally:
                progress.clear()
            print_push_summary(name, passed)
            digests[name] = passed.digest
    except (ArchiveRefused, tarfile.TarError, EOFError, zlib.error, ValueError) as error:
        hint = "docker save NAME:TAG | cube image push -"
        raise CommandError(
            USAGE, f"{what} is not a valid image archive", str(error), hint
        ) from None
    return digests


def _select_images(saved: SavedImages, names: Sequence[str]) -> dict[str, Descriptor]:
    """Select the images to push. If the archive has only one image, it may be pushed under any name."""
    available = saved.images
    if len(names) == 1 and len({id(image) for image in available.values()}) == 1:
        return {names[0]: next(iter(available.values()))}
    wanted = [name if ":" in name.rpartition("/")[2] else f"{name}:latest" for name in names]
    if missing := [name for name in wanted if name not in available]:
        have = ", ".join(filter(None, available))
        raise CommandError(
            NOT_FOUND, f"the archive has no image {missing[0]}", f"it contains {have}"
        )
    if names:
        return {name: available[name] for name in wanted}
    if "" in available:
        hint = "cube image push --file FILE NAME:TAG"
        raise CommandError(USAGE, "the image in the archive has no name", hint=hint)
    return available


@contextlib.contextmanager
def _opened(file: str) -> Iterator[IO[bytes]]:
    """Open an archive for random access.

    Standard input is first copied to a temporary file, because the manifest comes after the layers.
    """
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
            raise CommandError(USAGE, "standard input is empty", hint=hint)
        archive.seek(0)
        yield archive


@contextlib.contextmanager
def _spooled(stream: IO[bytes]) -> Iterator[IO[bytes]]:
    with tempfile.TemporaryFile() as spooled:
        try:
            shutil.copyfileobj(stream, spooled, PIECE_BYTES)
        except OSError as error:
            what = (
                f"cannot write a copy of the archive to {tempfile.gettempdir()}: {error.strerror}"
            )
            raise CommandError(FAILED, what, hint="TMPDIR=/var/tmp cube image push …") from None
        spooled.seek(0)
        yield spooled
