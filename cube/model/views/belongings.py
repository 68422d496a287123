"""API views of what a job leaves behind. See cube.model.views for the conventions."""

import msgspec


class BelongingView(msgspec.Struct, frozen=True, kw_only=True):
    """A volume, secret, config, image, host path or backup of a job.

    `key` identifies the item in a purge request. `node` is empty unless the data
    is on a known node. `kept` explains why the caller's purge would keep the item, and is empty if
    it would remove it. `note` says why the item may be worth keeping.
    """

    kind: str
    name: str
    key: str
    node: str = ""
    kept: str = ""
    note: str = ""

    @property
    def label(self) -> str:
        return f"{self.kind} {self.name}{f' on {self.node}' if self.node else ''}"


class BelongingsView(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that outlives a job. `version` is 0 if the job has been removed."""

    name: str
    version: int
    items: tuple[BelongingView, ...]
    index: int


class JobPurged(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a purge.

    `kept` has the requested keys of secrets, configs and images that still exist. The nodes in
    `deferred` are away, and delete the requested volumes by themselves when they return.
    """

    name: str
    kept: tuple[str, ...]
    deferred: tuple[str, ...] = ()
    index: int
