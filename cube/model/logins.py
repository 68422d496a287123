"""Read the users of a site's login from a secret in the format of `htpasswd -B`.

The proxy would reject its whole configuration because of one bad account, and expand a placeholder
in a name. A secret with any bad line therefore has no users. No message quotes the secret.
"""

import re
from collections.abc import Callable

from cube.model.cluster import ClusterState
from cube.model.errors import BadPacket
from cube.model.security.apps import NameKind, owner_of

USERS_MAX = 100  # the proxy has a copy of the users for each site
# Each step doubles the time for which a wrong password occupies the proxy. This is about a second.
COST_MAX = 14
MAKE_HASH = "htpasswd -nB USER"

Users = dict[str, str]  # maps names to the hashes of their passwords
ReadSecret = Callable[[str], bytes | None]  # returns a secret's newest value, if it can be read

_NAME = re.compile(r"[^{}\\]{1,64}")
_BCRYPT = re.compile(r"\$2[aby]\$(0[4-9]|[1-3][0-9])\$[./A-Za-z0-9]{53}")


def parse_users(data: bytes) -> Users:
    """Parse lines of the form `NAME:HASH`. Raise BadPacket with the reason if one is unusable.

    As in Traefik, blank lines and comments are skipped, and the last line for a name counts.
    """
    lines = map(str.strip, data.decode("utf-8-sig", "surrogateescape").split("\n"))
    entries = [line.partition(":") for line in lines if line and not line.startswith("#")]
    for number, (name, _, hashed) in enumerate(entries, 1):
        if not (found := _BCRYPT.fullmatch(hashed)):
            raise BadPacket(f"user {number} has no bcrypt hash; create one with `{MAKE_HASH}`")
        if int(found[1]) > COST_MAX:
            raise BadPacket(
                f"the hash of user {number} has a cost above {COST_MAX}; create a faster one "
                f"with `{MAKE_HASH}`"
            )
        if not _NAME.fullmatch(name) or not name.isprintable():
            raise BadPacket(
                f"user {number} needs a name of 1 to 64 characters, without {{, }} or \\"
            )
    if not 0 < len(entries) <= USERS_MAX:
        raise BadPacket(f"it has {len(entries)} users, but a login needs 1 to {USERS_MAX}")
    return {name: hashed for name, _, hashed in entries}


def users_of(state: ClusterState, job: str, secret: str, read: ReadSecret) -> Users:
    """Return the users of one of a job's logins. Raise BadPacket with the reason if it has none."""
    app = owner_of(state.apps, NameKind.JOB.of(job))
    name = NameKind.SECRET.of(secret)
    if app and not state.apps[app].may_use(name):
        raise BadPacket(f"an operator must first run `cube app grant {app} {name}`")
    if (data := read(secret)) is None:
        raise BadPacket("it is missing, or cannot be decrypted")
    return parse_users(data)
