"""Helpers for unit/cli/images/test_cli_image_archive.py, which other tests use too."""

import io
import json
import tarfile

# the layers can contain any bytes, because only the container engine parses them
LAYERS = (b"one" * 1000, b"two" * 1000)
CONFIG = b'{"os": "linux"}'


def archive(files: dict[str, bytes], links: dict[str, str] | None = None) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
        for name, target in (links or {}).items():
            member = tarfile.TarInfo(name)
            member.type, member.linkname = tarfile.SYMTYPE, target
            tar.addfile(member)
    return out.getvalue()


def older(*tags: str) -> bytes:
    """Return a legacy `docker save` archive with a symlinked layer, as skopeo writes it."""
    manifest = [
        {"Config": "c.json", "RepoTags": list(tags), "Layers": ["1/layer.tar", "2/layer.tar"]}
    ]
    return archive(
        {"1/layer.tar": LAYERS[0], "x.tar": LAYERS[1], "c.json": CONFIG,
         "manifest.json": json.dumps(manifest).encode()},
        {"2/layer.tar": "../x.tar"},
    )  # fmt: skip
