"""Match a site's host name, which may be a wildcard."""

from collections.abc import Sequence

from cube.model.network.ingress import is_wildcard

# Caddy's `*` matches any text without a dot. A service could read `x,admin.example.com` as a list
# of names, and so answer for a name whose site has a login.
_PLAIN_HOST = r"^[A-Za-z0-9_-]+\.[A-Za-z0-9.-]+(:[0-9]*)?$"


def host_matcher(host: str, excluded: Sequence[str] = ()) -> dict[str, object]:
    """Return the matcher for a host name, or for a wildcard's names other than `excluded`."""
    matcher: dict[str, object] = {"host": [host]}
    if is_wildcard(host):
        matcher["header_regexp"] = {"Host": {"pattern": _PLAIN_HOST}}
    if excluded:
        matcher["not"] = [{"host": list(excluded)}]
    return matcher
