"""API views of what a theft of the cluster's keys has exposed. They hold names, never values."""

import msgspec

from cube.model.views.access import TokenMade


class ExposedJobView(msgspec.Struct, frozen=True, kw_only=True):
    """The places that may hold a password in any version of a job that the cluster still has.

    `variables` look like passwords, or were filled into a compose file. `other_variables` look
    ordinary. `fields` are the other parts that can hold any text, such as `web.command`.
    """

    name: str
    variables: tuple[str, ...] = ()
    other_variables: tuple[str, ...] = ()
    fields: tuple[str, ...] = ()


class ExposedView(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a thief could read and that may be a credential."""

    used_secrets: tuple[str, ...] = ()  # those of the jobs that had tasks on the stolen node
    other_secrets: tuple[str, ...] = ()
    backup_secrets: tuple[str, ...] = ()
    notification_urls: tuple[str, ...] = ()
    ordered_certificates: tuple[str, ...] = ()  # Cube replaces these by itself
    uploaded_certificates: tuple[str, ...] = ()
    jobs: tuple[ExposedJobView, ...] = ()
    configs: tuple[str, ...] = ()
    images: tuple[str, ...] = ()  # the cluster's own repositories, including copied project files
    settings: tuple[str, ...] = ()


class RecentNodeView(msgspec.Struct, frozen=True):
    """A node that joined recently, and that the thief may therefore have added."""

    name: str
    http_address: str
    joined_at: str | None


class TheftView(msgspec.Struct, frozen=True, kw_only=True):
    """The result of locking a thief out. `token` replaces the caller's, if that was revoked."""

    token: TokenMade | None
    exposed: ExposedView
    recent_nodes: tuple[RecentNodeView, ...]
