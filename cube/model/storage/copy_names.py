"""The names of a copied project's volumes, and of the temporary copies that test backups."""

import re

COPY_PREFIX = "cube-verify-"
ID_CHARS = 8
_COPY = re.compile(rf"{COPY_PREFIX}[0-9a-f]{{{ID_CHARS}}}")
_COPY_VOLUME = re.compile(rf"{_COPY.pattern}([_.].*)?")


def is_test_copy(job: str) -> bool:
    return _COPY.fullmatch(job) is not None


def is_test_volume(volume: str) -> bool:
    return _COPY_VOLUME.fullmatch(volume) is not None


def copied_name(name: str, project: str, other: str) -> str:
    """Return the name that a project's volume has when its file is deployed as `other`."""
    prefix = name[: len(project)].replace("_", "-")  # a job's name has no underscores
    rest = name[len(project) :]
    if prefix == project and rest[:1] in ("", "_", "."):
        return other + rest
    # Nobody writes a file for a test copy, so it can keep `uploads` apart from `shop_uploads`.
    return f"{other}__{name}" if is_test_copy(other) else f"{other}_{name}"
