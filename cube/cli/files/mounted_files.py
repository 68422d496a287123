"""Read the local files that a compose file mounts, within the upload limits."""

import functools
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from cube.cli.files.read_gate import real_path
from cube.compose.database_files import HEAD_BYTES, is_database_file
from cube.compose.hostpaths import FILES_MAX, is_within
from cube.compose.surroundings import Bundle, LocalFile, LocalFiles
from cube.model.job import ID_MAX
from cube.model.storage import bundles
from cube.model.storage.bundles import KeptOwner
from cube.model.storage.stored_values import CONFIG_BYTES_MAX
from cube.model.units import format_size, whole_number

# Maximum number of entries in a directory whose files become configs.
ENTRIES_MAX = 1_000

Found = list[tuple[str, os.stat_result]]


def files_at(path: Path) -> LocalFiles | None:
    """Read the file or directory at `path`, or return None if it does not exist."""
    try:
        info = path.stat()
        top = real_path(path)
        pack = functools.cache(functools.partial(_pack, top))
        if stat.S_ISREG(info.st_mode):
            return LocalFiles({"": _file(path)}, kept_owners=_kept_owners([("", info)]), pack=pack)
        if stat.S_ISDIR(info.st_mode):
            return replace(
                _small_directory(top, info) or LocalFiles({}, is_large=True),
                is_directory=True,
                owner=(info.st_uid, info.st_gid),
                mode=info.st_mode & bundles.DIRECTORY_BITS,
                pack=pack,
            )
    except FileNotFoundError:
        return None
    except OSError as error:
        return LocalFiles({}, trouble=f"cannot be read ({error.strerror})")
    return LocalFiles({}, trouble="is neither a file nor a directory")


def _small_directory(top: Path, top_info: os.stat_result) -> LocalFiles | None:
    """Return the directory's contents, unless there is more than a few plain files."""
    try:
        found = _scan(top, (), ENTRIES_MAX)
        directories = {name for name, info in found if stat.S_ISDIR(info.st_mode)}
        names = [name for name, _ in found if name not in directories]
        if len(names) > FILES_MAX or not all((top / name).is_file() for name in names):
            return None
        empty = directories - {os.path.dirname(name) for name, _ in found}
        infos = {"": top_info} | {name: (top / name).stat() for name, _ in found}
        owners = _kept_owners(infos.items())
        odd = (
            name
            for name in sorted(directories)
            if owners.get(name) != owners.get("")
            or (name in owners and (name in empty or infos[name].st_mode != top_info.st_mode))
            or (infos[name].st_mode ^ top_info.st_mode) & stat.S_ISGID
        )
        return LocalFiles(
            {name: _file(top / name) for name in names},
            empty_directories=tuple(sorted(empty)),
            kept_owners=owners,
            odd_directories=tuple(odd),
        )
    # Packing reports the problem, unless it is in a part that is mounted separately.
    except OSError, ValueError:
        return None


def _kept_owners(found: Iterable[tuple[str, os.stat_result]]) -> dict[str, KeptOwner]:
    """Return the owners of the entries whose user or group is not that of the user who deploys."""
    uids, gids = _own_ids("SUDO_UID", os.geteuid()), _own_ids("SUDO_GID", os.getegid())
    owners: dict[str, KeptOwner] = {}
    for name, info in found:
        if max(info.st_uid, info.st_gid) > ID_MAX:
            continue  # no container can have such a user
        if info.st_uid not in uids:
            owners[name] = info.st_uid, info.st_gid
        elif info.st_gid not in gids:
            owners[name] = None, info.st_gid
    return owners


def _own_ids(sudo_variable: str, own: int) -> set[int]:
    """Return the process's id, and that of the user who has become root with sudo."""
    caller = whole_number(os.environ.get(sudo_variable, ""), 10) if not os.geteuid() else None
    return {own} if caller is None else {own, caller}


def _file(path: Path) -> LocalFile:
    with path.open("rb") as opened:
        return LocalFile(opened.read(CONFIG_BYTES_MAX + 1), stat.S_IMODE(path.stat().st_mode))


def _scan(top: Path, left_out: tuple[str, ...], entries_max: int) -> Found:
    """List a directory tree, parents first. Raise OSError, or ValueError if it cannot be sent."""
    found: Found = []
    pending = [""]
    while pending:
        directory = pending.pop()
        for child in sorted(os.listdir(top / directory), key=os.fsencode):
            name = os.path.join(directory, child)
            if is_within(name, left_out):
                continue
            info = os.lstat(top / name)
            if not bundles.is_inner_name(name):
                raise ValueError(f"contains {name[:100]!r}, whose path is too long")
            if stat.S_ISDIR(info.st_mode):
                pending.append(name)
            elif stat.S_ISLNK(info.st_mode):
                if not real_path(top / name).is_relative_to(top):
                    raise ValueError(f"contains {name!r}, a link that points outside it")
            elif not stat.S_ISREG(info.st_mode):
                raise ValueError(f"contains {name!r}, which is not a regular file")
            found.append((name, info))
            if len(found) > entries_max:
                raise ValueError(f"has more than {entries_max} files")
    return found


def _pack(top: Path, left_out: tuple[str, ...], is_written: bool) -> Bundle | str:
    """Implement LocalFiles.pack."""
    from cube.cli.files.bundles import make_bundle

    try:
        info = top.stat()
        is_directory = stat.S_ISDIR(info.st_mode)
        found = _scan(top, left_out, bundles.ENTRIES_MAX) if is_directory else [("", info)]
        files = {name: one.st_size for name, one in found if stat.S_ISREG(one.st_mode)}
        if sum(files.values()) > bundles.BYTES_MAX:
            return f"is larger than {format_size(bundles.BYTES_MAX)}"
        for name in files if is_written else ():
            with (top / name).open("rb") as opened:
                if is_database_file(name or top.name, opened.read(HEAD_BYTES)):
                    subject = f"contains {name!r}, which " if name else ""
                    return f"{subject}looks like the files of a database that may be in use"
        owners = _kept_owners([("", info), *found])
        bundle = make_bundle(top, found, info.st_mode if is_directory else 0o755, owners)
    except OSError as error:
        name = os.path.relpath(error.filename or top, top)
        return f"cannot be read ({'' if name == '.' else f'{name!r}: '}{error.strerror})"
    except ValueError as error:
        return str(error)
    if len(bundles.encode_listing(bundle.listing)) > bundles.LISTING_BYTES_MAX:
        return "has too many long file names"
    return bundle
