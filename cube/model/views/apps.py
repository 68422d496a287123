"""API views of applications."""

import msgspec


class AppView(msgspec.Struct, frozen=True):
    """An application, with the names that it owns or was granted, each written as KIND=NAME."""

    name: str
    owned: tuple[str, ...]
    granted: tuple[str, ...]


class PipelineView(msgspec.Struct, frozen=True, kw_only=True):
    """The changes that let a pipeline deploy a job, and the addresses that it can connect to.

    `assign` and `grant` hold KIND=NAME entries for the application `app`. `risks` describes the
    grants that reach beyond the application. `preview_grant` is for `preview_app`; both are empty
    unless previews were requested.
    """

    app: str
    assign: tuple[str, ...]
    grant: tuple[str, ...]
    risks: tuple[str, ...]
    addresses: tuple[str, ...]
    preview_app: str = ""
    preview_grant: str = ""
