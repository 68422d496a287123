"""Keep each visitor of a site on one task, with a cookie.

Caddy's cookie is a hash of an upstream as it is written in the configuration. Each upstream is
therefore a placeholder that is named after its task, so that the cookie means the same on every
node, whatever address that node uses for the task.
"""

import hmac
from collections.abc import Callable

import msgspec

from cube.sites.core.access_config import Handler

ONLY_TASK = "only"  # stands for the task of a group that has no other


class Sticky(msgspec.Struct, frozen=True):
    """The tasks among which a site's visitors are divided.

    `tasks` holds the id and the address of each task, oldest first. `fallback` is the service's
    address, or "" if it cannot be used.
    """

    cookie: str
    tasks: tuple[tuple[str, str], ...]
    fallback: str = ""

    @property
    def upstreams(self) -> list[str]:
        return [_placeholder(task) for task, _ in self.tasks]

    @property
    def policy(self) -> dict[str, object]:
        return {"policy": "cookie", "name": self.cookie}


def sticky_handlers(sticky: Sticky, spelling: Callable[[str], str]) -> list[Handler]:
    """Return the handlers that must precede a `reverse_proxy` handler with these upstreams.

    Only a request's first attempt goes to its task. Caddy would otherwise keep trying a dead task,
    unless a health check let a single failed request move all of the task's visitors.
    """
    addresses = [spelling(address) for _, address in sticky.tasks]
    following = [*addresses[1:], *addresses[:1]]
    attempts: Handler = {
        "handler": "map",
        "source": "after {http.reverse_proxy.upstream.hostport}",  # set by each attempt
        "destinations": sticky.upstreams,
        "mappings": [{"input": "after ", "outputs": addresses}],
        "defaults": [spelling(sticky.fallback)] * len(addresses) if sticky.fallback else following,
    }
    # A visitor who came while the group had one task stays with that task, which is the oldest.
    change = {"search": _cookie(ONLY_TASK), "replace": _cookie(sticky.tasks[0][0])}
    return [{"handler": "headers", "request": {"replace": {"Cookie": [change]}}}, attempts]


def _placeholder(task: str) -> str:
    return f"{{cube_task_{task}}}"


def _cookie(task: str) -> str:
    return hmac.new(b"", _placeholder(task).encode(), "sha256").hexdigest()
