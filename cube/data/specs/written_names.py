"""Spell a volume's name as its job's file does."""

from cube.data.specs.project_files import FILE_VOLUME_SUFFIX
from cube.model.spelling import Spelling
from cube.model.storage.volumes import VolumeKind, kind_of


def is_project_path(spelling: Spelling, volume: str) -> bool:
    """Return True if the volume stands for a path such as `./data`, which cannot have options."""
    has_default_name = kind_of(volume, spelling.job) is VolumeKind.PROJECT_PATH
    return spelling.is_compose and (has_default_name or volume in spelling.paths)


def written_name(spelling: Spelling, volume: str) -> str:
    """Return `images` for the volume `wiki_images`, and `./data` for `wiki.data`."""
    if not is_project_path(spelling, volume):
        return spelling.volume_key(volume)
    stem = volume.removesuffix(FILE_VOLUME_SUFFIX)[len(spelling.job) + 1 :]
    path = spelling.paths.get(volume, stem)
    return path if path.partition("/")[0] in (".", "..") else f"./{path}"
