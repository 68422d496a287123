"""Read routes from the labels of Traefik 1, 2 and 3.

Options are checked against lists of those that a site can replace. Any other option keeps the route
from being converted, because it may restrict access.
"""

import re
import zlib
from collections.abc import Iterator, Sequence

import msgspec

from cube.compose.routes.route import (
    ALWAYS_FIRST,
    Match,
    Route,
    Service,
    by_name,
    scheme_of,
    scheme_problem,
    split_list,
    under,
)
from cube.compose.routes.traefik_access import access_remark, login_problem, named, users_in
from cube.compose.routes.traefik_middlewares import (
    OWN_PROVIDER,
    TRUE,
    Definitions,
    definitions_in,
    expand,
    middleware_names,
    translate,
)
from cube.compose.routes.traefik_rule import parse_rule, parse_v1_rule
from cube.jobfile.keys import COOKIE
from cube.model.network.ingress import is_wildcard
from cube.model.parsing.tree_reader import shown
from cube.model.units import whole_number

# Entry points are defined in Traefik's own configuration, so only their names show whether they are
# the public ports 80 and 443.
_HTTP = re.compile(r"web|http|(web|http)[-_]?(80|insecure)|insecure")
_HTTPS = re.compile(r"https|(web|http)[-_]?secured?|(web|https)[-_]?443|secure")
_PRIVATE = re.compile(r"internal|private|intranet|local|vpn|\blan\b")
# The next three patterns are matched against OPTION=VALUE, in lower case.
_ROUTER_OPTION = re.compile(
    r"(rule|rulesyntax|entrypoints|middlewares|service|priority|tls|tls\.certresolver"
    r"|(tls\.domains|observability)[^=]*)=.*|tls\.options=(default)?",
    re.DOTALL,
)
_SERVICE_OPTION = re.compile(
    r"loadbalancer\.(server\.port=.*|server\.scheme=(https?|h2c)|passhostheader=true"
    r"|(healthcheck|responseforwarding|sticky)\b.*)"
)
_V1_OPTION = re.compile(
    r"(rule|entrypoints|priority|passhostheader|redirect\.permanent|headers\.sslredirect)=.*"
    r"|redirect\.entrypoint=https"
)
# Maps the options of Traefik 1 to those of later versions' middlewares.
_V1_ACCESS = {
    "whitelist.sourcerange": "ipwhitelist.sourcerange",
    "auth.basic": "basicauth.users",
    "auth.basic.users": "basicauth.users",
    "auth.basic.usersfile": "basicauth.usersfile",
    "auth.basic.removeheader": "basicauth.removeheader",
}
_V1_KEY = re.compile(r"traefik\.(?:([^.]+)\.)?frontend\.")

_FALSE = ("false", "0", "f")

_Options = dict[str, str]


def traefik_routes(services: Sequence[Service]) -> list[Route]:
    """Return the routes of all services. A service may use a middleware that another defines."""
    middlewares = definitions_in(services)
    routes: list[Route] = []
    for service in services:
        enable = service.labels.get("traefik.enable")
        if enable is not None and enable.lower() not in TRUE:
            continue
        found = [*_routers(service, middlewares), *_frontends(service), *_streams(service)]
        wants_route = bool(under(service.labels, "traefik.http.routers.")) or (
            enable and not under(service.labels, "traefik.http.middlewares.")
        )
        if wants_route and not found:
            problem = "no label defines a routing rule for the service"
            found = [Route(service.group, service.labels_path, (), problem=problem)]
        if guard := _instance_guard(service):
            found = [msgspec.structs.replace(route, guard=guard) for route in found]
        routes += found
    return routes


def _settings(options: _Options) -> list[str]:
    return [f"{option}={value.lower()}" for option, value in options.items()]


def _unknown(options: _Options, known: re.Pattern[str]) -> str:
    """Return the quoted name of the first option that the pattern does not match, or ""."""
    unknown = [setting for setting in _settings(options) if not known.fullmatch(setting)]
    return shown(unknown[0].partition("=")[0]) if unknown else ""


def _instance_guard(service: Service) -> str:
    """Return a guard if the service selects a Traefik instance that seems to be private."""
    for key in ("traefik.constraint-label", "traefik.tags", "traefik.instance"):
        if _PRIVATE.search(service.labels.get(key, "").lower()):
            return f"{key} selects a proxy that may be private"
    return ""


def _routers(service: Service, middlewares: Definitions) -> Iterator[Route]:
    """Yield the routes that decide what happens to HTTPS requests.

    Sites redirect HTTP to HTTPS, so an HTTP router is skipped if it only redirects, or if an HTTPS
    router has the same hosts and paths.
    """
    routers = by_name(service.labels, "traefik.http.routers.")
    routes = {name: _router(service, options, middlewares) for name, options in routers.items()}
    secure = {m for name in routers if _is_secure(routers[name]) for m in routes[name].matches}
    # A router without a rule gets Traefik's default rule, which may match the same requests.
    ruleless = [route for route in routes.values() if route.may_restrict and not route.matches]
    shared_guard = next(
        (r.guard or "a router without a rule has a middleware" for r in ruleless), ""
    )
    for name, options in routers.items():
        route = routes[name]
        if not _is_secure(options):
            entry_points = _entry_points(options)
            is_http = bool(entry_points) and all(map(_HTTP.fullmatch, entry_points))
            is_open = not (route.guard or route.is_protected)
            is_plain = is_open and (is_http or not route.middlewares)
            if is_plain and _redirects(options, middlewares):
                continue
            if route.matches and (is_http or not route.may_restrict):
                rest = tuple(match for match in route.matches if match not in secure)
                if not rest:
                    continue
                route = msgspec.structs.replace(route, matches=rest)
        yield _with_domains(
            msgspec.structs.replace(route, guard=route.guard or shared_guard), options
        )


def _with_domains(route: Route, options: _Options) -> Route:
    """Give a route for any host the names in `tls.domains`, for which Traefik has certificates."""
    lists = (text for key, text in options.items() if key.startswith("tls.domains"))
    names = dict.fromkeys(n for n in split_list(",".join(lists).lower()) if "/" not in n)
    matches: list[Match] = []
    for match in route.matches:
        if names and match.host is None and not match.is_partial:
            matches += [Match(name, match.path, pattern=".") for name in names]
        else:
            matches.append(match)
    remarks = [route.remark]
    if any(map(is_wildcard, names.keys() - {match.host for match in matches if match.host})):
        remarks.append("each name gets its own certificate, instead of the wildcard in tls.domains")
    remark = "; ".join(filter(None, remarks))
    return msgspec.structs.replace(route, matches=tuple(matches), remark=remark)


def _entry_points(options: _Options) -> list[str]:
    return split_list(options.get("entrypoints", "").lower())


def _is_secure(options: _Options) -> bool:
    has_tls = options.get("tls", "").lower() in TRUE or bool(under(options, "tls."))
    return has_tls or any(map(_HTTPS.fullmatch, _entry_points(options)))


def _used_middlewares(options: _Options) -> list[str]:
    return middleware_names(options.get("middlewares", ""))


def _redirects(options: _Options, middlewares: Definitions) -> bool:
    used = expand(_used_middlewares(options), middlewares)
    return any(one.get("redirectscheme.scheme", "").lower() == "https" for one in used)


def _router(service: Service, options: _Options, middlewares: Definitions) -> Route:
    guard = _entry_point_guard(options)
    names = _used_middlewares(options)
    used = expand(names, middlewares)
    steps = translate(used)
    if steps is None:
        lacking = next((n for n in names if translate(expand([n], middlewares)) is None), names[0])
        guard = _unusable(f"the middleware {shown(lacking)}", expand([lacking], middlewares))
    elif unknown := _unknown(options, _ROUTER_OPTION):
        guard = f"Cube does not implement the router option {unknown}"
    elif _has_service_middleware(service):
        guard = "Cube does not implement the middlewares of a Traefik service"
    backend, problem = _backend(service, options)
    rule = options.get("rule")
    port = backend.get("loadbalancer.server.port")
    return Route(
        service.group,
        service.labels_path,
        parse_rule(rule) if rule else (),
        0 if problem and not backend else service.lowest_port(port),
        _priority(options),
        guard,
        problem if rule else "a router has no rule",
        "; ".join(filter(None, (_port_remark(service, port), access_remark(used)))),
        scheme_of(backend.get("loadbalancer.server.scheme")),
        steps or (),
        _sticky_cookie(service, under(backend, "loadbalancer.sticky")),
        users_in(used),
    )


def _unusable(what: str, used: list[_Options]) -> str:
    """Return the guard for middlewares that cannot be translated."""
    problem = next(filter(None, map(login_problem, used)), "")
    return f"Cube cannot use {what}: {problem}" if problem else f"Cube does not implement {what}"


def _sticky_cookie(service: Service, options: _Options) -> str:
    """Return the name of the cookie that these options ask for, or "" if they ask for none.

    A service's default name differs from that of others, because they may share a host.
    """
    switches = [options[key] for key in ("", ".cookie") if key in options]
    if not options or any(switch.lower() in _FALSE for switch in switches):
        return ""
    name = options.get(".cookie.name") or options.get(".cookiename", "")
    default = f"cube_{zlib.crc32(f'{service.project}.{service.group}'.encode()):08x}"
    return name if name and COOKIE.fullmatch(name) else default


def _port_remark(service: Service, written: str | None) -> str:
    is_assumed = not written and len(service.ports) > 1
    return (
        "using the service's lowest port; to use another, set it in a label" if is_assumed else ""
    )


def _has_service_middleware(service: Service) -> bool:
    defined = by_name(service.labels, "traefik.http.services.")
    return any("middlewares" in options for options in defined.values())


def _entry_point_guard(options: _Options) -> str:
    names = _entry_points(options)
    if "entrypoints" not in options or any(
        _HTTP.fullmatch(n) or _HTTPS.fullmatch(n) for n in names
    ):
        return ""
    return f"the entry point {shown(', '.join(names))} may be private"


def _priority(options: _Options) -> float:
    """Return the router's priority, which defaults to the length of its rule."""
    text = options.get("priority") or "0"
    number = whole_number(text.removeprefix("-"), 19)
    if number is None:
        return ALWAYS_FIRST
    return (-number if text.startswith("-") else number) or len(options.get("rule", ""))


def _backend(service: Service, router: _Options) -> tuple[_Options, str]:
    """Return the options of a router's Traefik service, and any reason why a site cannot use it."""
    defined = by_name(service.labels, "traefik.http.services.")
    name = OWN_PROVIDER.sub("", router.get("service", "").lower())
    if name and name not in defined:
        return {}, f"the router points to {shown(name)}, which this service's labels do not define"
    if not name and len(defined) > 1:
        return {}, "the router does not specify which Traefik service to use"
    options = defined[name] if name else next(iter(defined.values()), {})
    scheme = options.get("loadbalancer.server.scheme")
    if problem := scheme_problem(scheme):
        return {}, problem
    if scheme_of(scheme) == "https":
        # A transport is how Traefik is told to accept the service's certificate, as sites do.
        options.pop("loadbalancer.serverstransport", None)
    if unknown := _unknown(options, _SERVICE_OPTION):
        return options, f"Cube does not implement the option {unknown}"
    return options, ""


def _frontends(service: Service) -> Iterator[Route]:
    """Yield the routes of Traefik 1. A named segment inherits the labels that have no segment."""
    common = under(service.labels, "traefik.")
    for segment in dict.fromkeys(m[1] for m in map(_V1_KEY.match, service.labels) if m):
        labels = common | (under(common, f"{segment}.") if segment else {})
        options = under(labels, "frontend.")
        if "rule" not in options:
            continue
        guard = _entry_point_guard(options)
        access = {new: options.pop(old) for old, new in _V1_ACCESS.items() if old in options}
        name = f"{service.group}.frontend{f'-{segment}' if segment else ''}"
        kinds = by_name(access, "")
        used = [
            named({f"{kind}.{key}": text for key, text in own.items()}, service.project, name)
            for kind, own in kinds.items()
        ]
        if (steps := translate(used)) is None:
            guard = _unusable(f"the frontend's {' or '.join(kinds)}", used)
        elif unknown := _unknown(options, _V1_OPTION):
            guard = f"Cube does not implement the frontend option {unknown}"
        balancer = under(labels, "backend.loadbalancer.")
        sticky = under(balancer, "stickiness") or under(balancer, "sticky")
        yield Route(
            service.group,
            service.labels_path,
            parse_v1_rule(options["rule"]),
            service.lowest_port(labels.get("port")),
            _priority(options),
            guard,
            scheme_problem(labels.get("protocol")),
            "; ".join(
                filter(None, (_port_remark(service, labels.get("port")), access_remark(used)))
            ),
            scheme_of(labels.get("protocol")),
            steps or (),
            _sticky_cookie(service, sticky),
            users_in(used),
        )


def _streams(service: Service) -> Iterator[Route]:
    for protocol in ("tcp", "udp"):
        if under(service.labels, f"traefik.{protocol}.routers."):
            problem = f"sites serve only HTTP, so a {protocol} router needs an entry in `ports`"
            yield Route(service.group, service.labels_path, (), problem=problem)
