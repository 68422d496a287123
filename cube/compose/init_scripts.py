"""Mount PostgreSQL's initialisation scripts read-only, even if the file omits `:ro`.

They would otherwise become a second volume, which would end the database's WAL archive.
"""

import posixpath

from cube.compose.hostpaths import is_nested, path_name
from cube.compose.mounts import listed_mounts
from cube.compose.section import Reading
from cube.data.specs.anonymous_volumes import clean_path, is_within
from cube.data.specs.databases import HOME
from cube.data.specs.project_files import FILE_VOLUME_SUFFIX

SCRIPTS = "/docker-entrypoint-initdb.d"


def find_init_scripts(reading: Reading) -> None:
    """Fill `reading.init_scripts`. A path that already has a volume keeps it, so nothing restarts."""
    if not reading.local_paths <= reading.inputs.mounted.keys():
        return
    scripts: set[str] = set()
    written = {posixpath.normpath(str(one.get("source"))) for one in reading.driver_mounts.values()}
    for _, service in reading.services.values():
        mounts = listed_mounts(service)
        is_server = any(is_within(clean_path(target), [HOME]) for _, target, _ in mounts)
        for source, target, is_writable in mounts:
            if is_writable and source.startswith("."):
                is_script = is_server and is_within(clean_path(target), [SCRIPTS])
                (scripts if is_script else written).add(posixpath.normpath(source))
    for path in scripts - written:
        name = path_name(reading.project, path)
        is_new = reading.inputs.volumes.isdisjoint((name, name + FILE_VOLUME_SUFFIX))
        mounted = reading.inputs.mounted[path]
        is_file = mounted is not None and not mounted.is_directory
        if is_new and (is_file or not is_nested(reading, path)):
            reading.init_scripts.add(path)
    reading.writable_paths -= reading.init_scripts
