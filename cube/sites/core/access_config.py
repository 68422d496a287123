"""Translate logins and allow lists to Caddy handlers."""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Network

from cube.model.logins import Users
from cube.model.middlewares import RESERVED_ADDRESSES, Guard

Handler = dict[str, object]

USER_NAME = "{http.auth.user.id}"  # the placeholder for the name of the user who has logged in
_CLIENT = "cube_client"  # the name of the variable that holds the client's address
_HEADER = "Cube-Client"  # Caddy can replace text only in a header
_PORT = "(?::[0-9]+)?"  # some load balancers append the client's port to its address
_FORBIDDEN: Handler = {"handler": "static_response", "status_code": 403, "body": "forbidden\n"}
_NO_USERS: Handler = {
    "handler": "static_response",
    "status_code": 503,
    "body": "the login is not available\n",
}


def guard_handlers(guard: Guard, users: Mapping[str, Users]) -> list[Handler]:
    """Return the handlers that stop the requests which the guard does not admit.

    `users` is keyed by secret. A login whose secret is not among them admits nobody.
    """
    steps: list[Handler] = []
    if guard.allow:
        # Given only a variable's name, Caddy would expand any placeholders in the client's text.
        client = f"{{http.vars.{_CLIENT}}}"
        allowed = {"vars_regexp": {client: {"pattern": f"^{_addresses(guard.allow)}{_PORT}$"}}}
        routes = [{"match": [{"not": [allowed]}], "handle": [_FORBIDDEN]}]
        steps.append({"handler": "subroute", "routes": routes})
    if login := guard.login:
        known = users.get(login.secret)
        steps.append(_authentication(known) if known else _NO_USERS)
        if login.user_header:
            steps.append(_change({"set": {login.user_header: [USER_NAME]}}))
    return steps


def client_routes(trusted_proxies: Sequence[str]) -> list[dict[str, object]]:
    """Return the routes that find the client's address. They must precede all allow lists.

    Behind a trusted proxy, the client is the last entry of X-Forwarded-For that is not a trusted
    proxy itself, because the client can forge the entries before that. Caddy's own `client_ip` skips
    an entry that is not an address, such as `unknown`, and then believes a forged one.
    """
    routes: list[dict[str, object]] = [
        {"handle": [{"handler": "vars", _CLIENT: "{http.request.remote.host}"}]}
    ]
    if trusted_proxies:
        proxies = _addresses(text for text in trusted_proxies if ":" not in text)
        removed = (rf"(?:,\s*{proxies}{_PORT}\s*)+$", r"^.*,\s*")
        steps = [
            _change({"set": {_HEADER: ["{http.request.header.X-Forwarded-For}"]}}),
            *(
                _change({"replace": {_HEADER: [{"search_regexp": pattern, "replace": ""}]}})
                for pattern in removed
            ),
            {"handler": "vars", _CLIENT: f"{{http.request.header.{_HEADER}}}"},
            _change({"delete": [_HEADER]}),
        ]
        match = {"remote_ip": {"ranges": list(trusted_proxies)}, "header": {"X-Forwarded-For": []}}
        routes.append({"match": [match], "handle": steps})
    return routes


def _authentication(users: Users) -> Handler:
    accounts = [{"username": name, "password": hashed} for name, hashed in users.items()]
    provider = {"accounts": accounts, "hash_cache": {}}  # bcrypt is too slow for every request
    return {"handler": "authentication", "providers": {"http_basic": provider}}


def _change(change: Mapping[str, object]) -> Handler:
    return {"handler": "headers", "request": change}


def _addresses(ranges: Iterable[str]) -> str:
    """Return a regular expression for the addresses in IPv4 ranges, other than reserved ones."""
    highest = RESERVED_ADDRESSES.network_address - 1
    patterns = []
    for network in map(IPv4Network, ranges):
        if network[0] <= highest:
            octets = zip(network[0].packed, min(network[-1], highest).packed, strict=True)
            patterns.append(r"\.".join(_numbers(first, last) for first, last in octets))
    return f"(?:{'|'.join(patterns) or '$^.'})"  # the fallback matches nothing


def _numbers(first: int, last: int) -> str:
    if (first, last) == (0, 255):
        return "[0-9]+"
    digits: dict[int, str] = {}  # the last digits, by the number before them
    for number in range(first, last + 1):
        digits[number // 10] = f"{digits.get(number // 10, '')}{number % 10}"
    return f"(?:{'|'.join(f'{tens or str()}[{ones}]' for tens, ones in digits.items())})"
