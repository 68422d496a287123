"""Translate Traefik's `basicauth` and `ipallowlist` middlewares to those of sites.

A site's login reads its users from a secret. Users in labels are stored there with the project. A
`usersfile` is in Traefik's own container, so the user has to store it.
"""

from typing import Any

from cube.compose.routes.route import USERS_FILE, split_list
from cube.model.errors import BadPacket
from cube.model.logins import parse_users

# Names the middleware that an option belongs to. No label has this key, because it is in upper case.
_OWNER = "basicauth.OWNER"
# The realm and the status of a refusal have no effect on who may pass.
KNOWN = (
    r"basicauth\.(users|usersfile|realm|removeheader|headerfield|OWNER)"
    r"|ip(allow|white)list\.(sourcerange|rejectstatuscode)"
)

Options = dict[str, str]


def named(options: Options, project: str, name: str) -> Options:
    """Return a middleware's options with the name from which its secret's name is formed."""
    is_login = any(key.startswith("basicauth.") for key in options)
    return options | {_OWNER: f"{project}.{name}"} if is_login else options


def access_tree(options: Options) -> dict[str, Any]:
    """Return the keys of a job file's middleware that control access."""
    if _OWNER in options:
        header = options.get("basicauth.headerfield") or None
        secret = None if login_problem(options) else _secret(options)
        return {"basic_auth": {"secret": secret, "user_header": header}}
    if any(key.startswith(("ipallowlist.", "ipwhitelist.")) for key in options):
        return {"allow": [text for text in _ranges(options) if ":" not in text]}
    return {}


def users_in(used: list[Options]) -> dict[str, bytes]:
    """Map the secret of each login to its value, which is empty if that is in a `usersfile`."""
    return {_secret(options): _users(options) for options in used if _OWNER in options}


def login_problem(options: Options) -> str:
    """Return the reason why a middleware's users cannot log in to a site, or ""."""
    if _OWNER not in options:
        return ""
    if options.get("basicauth.usersfile"):
        return "both users and usersfile are set" if _users(options) else ""
    try:
        parse_users(_users(options))
    except BadPacket as error:
        return f"{error} (in a label, escape each $ as $$)"
    return ""


def access_remark(used: list[Options]) -> str:
    has_ipv6 = any(":" in text for options in used for text in _ranges(options))
    return "the allow list's IPv6 ranges match no clients" if has_ipv6 else ""


def _secret(options: Options) -> str:
    return options[_OWNER] + (USERS_FILE if options.get("basicauth.usersfile") else ".users")


def _users(options: Options) -> bytes:
    return "".join(f"{user}\n" for user in split_list(options.get("basicauth.users", ""))).encode()


def _ranges(options: Options) -> list[str]:
    return split_list(
        options.get("ipallowlist.sourcerange") or options.get("ipwhitelist.sourcerange", "")
    )
