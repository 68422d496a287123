"""The earlier releases that this version supports in mixed clusters and upgrades.

The releases are listed in `releases.json`, oldest first, and scripts/release adds to the list.
Commit hashes are recorded because a clone may not have the tags.
"""

from pathlib import Path

import msgspec

from tests.releases.schema import Schema

HERE = Path(__file__).parent


class Release(msgspec.Struct, frozen=True):
    version: str
    commit: str

    @property
    def schema_file(self) -> Path:
        return HERE / f"{self.version}.schema.json"

    def schema(self) -> Schema:
        return msgspec.json.decode(self.schema_file.read_bytes(), type=Schema)

    @property
    def log(self) -> Path:
        """Return the path of the release's recorded logs (see tests.releases.recording)."""
        return HERE / f"{self.version}.log.xz"


RELEASES = msgspec.json.decode((HERE / "releases.json").read_bytes(), type=tuple[Release, ...])


def name_of(release: Release | None) -> str:
    """Return a test id for the release. None stands for the working tree."""
    return release.version if release else "unreleased"
