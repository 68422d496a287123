"""Add the sites that a project's routes describe to its job, and report the other routes."""

import copy
import re
from collections.abc import Mapping

import msgspec

from cube.compose.notes import Weight
from cube.compose.preparation import ValueToStore
from cube.compose.routes.caddy import caddy_routes
from cube.compose.routes.choice import Choice, choose, is_site
from cube.compose.routes.nginx_proxy import nginx_proxy_routes
from cube.compose.routes.route import IMAGE_PORT, Route, Service, port_name
from cube.compose.routes.traefik import traefik_routes
from cube.compose.section import ITEMS_MAX, GroupDraft, Reading, as_text, pair
from cube.jobfile.middlewares import MIDDLEWARE
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig
from cube.model.job import GroupSpec, JobSpec, Protocol
from cube.model.network.ingress import HTTP_PORT, HTTPS_PORT, is_wildcard, sites_of
from cube.model.spelling import COMPOSE_FILE
from cube.model.storage.stored_values import StoredKind, StoredRef

MATCHES_MAX = 512  # maximum number of hosts and paths in a project; they are compared in pairs

_EXPOSED = re.compile(r"([0-9]{1,5})(/tcp)?")
_PROXY_IMAGE = re.compile(
    r"(.*/)?(traefik|(jwilder|nginx-?proxy)/nginx-proxy|docker-gen|caddy-docker-proxy)([:@].*)?"
)
# settings that identify a proxy whose image has another name
_PROXY_SETTING = re.compile(
    r"--providers\.(docker|swarm)|traefik_providers_|/etc/traefik|/etc/nginx/(htpasswd|vhost\.d)"
)
# settings of a proxy that may protect routes without appearing in their labels
_PROXY_GUARD = re.compile(r"http[._]middlewares['\": ]*[=:]|/etc/nginx/(htpasswd|vhost\.d)")
_LOCAL_NAME = re.compile(r"[^.]*|.*\.(localhost|local|lan|home|internal|test|home\.arpa)")


def add_sites(reading: Reading, spec: JobSpec) -> JobSpec:
    """Return the job with a site for each route that a site can replace. This never fails."""
    trees = reading.services
    groups = reading.groups
    services = [_service(spec, *trees[name], group) for name, group in groups.items()]
    routes = [_with_storable_users(reading, route) for route in traefik_routes(services)]
    for service in services:
        routes += [*caddy_routes(service), *nginx_proxy_routes(service)]
    manual = {g for g in groups.values() if reading.get(("groups", g, "ingress")) is not None}
    automatic = [route for route in routes if route.group not in manual]
    if not automatic:
        return spec
    if why := _obstacle(spec, routes, trees, groups):
        for route in automatic:
            reading.note(route.path, f"routes are not converted to sites: {why}", Weight.DANGER)
        return spec
    excluded = {name: why for name, group in spec.groups.items() if (why := _exclusion(group))}
    excluded |= dict.fromkeys(manual, "it is overridden by x-cube.ingress")
    choices = choose(routes, excluded, sites_of(spec))
    accepted = [choice for choice in choices if not choice.refusal]
    spec = _with_sites(reading, spec, accepted)
    for route in automatic:
        if not route.matches:
            _warn(reading, route, [], route.guard or route.problem)
    _report(reading, [choice for choice in choices if choice.route.group not in manual])
    return spec


def _service(spec: JobSpec, path: str, tree: object, name: str) -> Service:
    """Collect what routes depend on. Malformed `deploy.labels` and `expose` entries are skipped."""
    assert isinstance(tree, dict), "the job is valid"
    group = spec.groups[name]
    deploy = tree.get("deploy")
    expose = tree.get("expose")
    written = deploy.get("labels") if isinstance(deploy, dict) else None
    pairs = list(written.items()) if isinstance(written, dict) else []
    if isinstance(written, list):
        pairs = [pair(item, "=") for item in written if isinstance(item, str)]
    labels: dict[str, str] = {}
    for label, value in (*group.docker.labels.items(), *pairs):
        # An index, as in `middlewares[0]`, is another way to write a list.
        key = re.sub(r"\[[0-9]+\]$", "", label.strip().lower())
        text = (as_text(value) or "").strip()
        is_list = key in labels and key.endswith(
            (".middlewares", ".entrypoints", ".sans", ".prefixes", ".users", ".sourcerange")
        )
        labels[key] = f"{labels[key]},{text}" if is_list else text
    ports = {port.target for port in group.ports.values() if port.protocol is Protocol.TCP}
    for item in expose[:ITEMS_MAX] if isinstance(expose, list) else ():
        if found := _EXPOSED.fullmatch(as_text(item) or ""):
            ports.add(int(found[1]))
    in_deploy = any(key.lower().startswith(("traefik.", "caddy")) for key, _ in pairs)
    return Service(
        project=spec.name,
        group=name,
        path=path,
        image=group.image,
        labels=labels,
        labels_path=f"{path}.deploy.labels" if in_deploy else f"{path}.labels",
        env={key: text for key, text in group.env.items() if isinstance(text, str)},
        ports=tuple(sorted(ports)),
    )


def _with_storable_users(reading: Reading, route: Route) -> Route:
    """Return the route, with a guard if the users in its labels cannot be stored as a secret."""
    guard = ""
    for name, users in route.users.items():
        if users and not reading.inputs.directory:
            guard = "its users must be stored in a secret, which requires deploying with `cube run FILE`"
        elif StoredRef(StoredKind.SECRET, name) in reading.to_store:
            guard = f"the secret name {name}, needed for its login, is already in use"
    return msgspec.structs.replace(route, guard=route.guard or guard)


def _obstacle(
    spec: JobSpec,
    routes: list[Route],
    trees: Mapping[str, tuple[str, object]],
    groups: Mapping[str, str],
) -> str:
    """Return the reason why none of the project's routes can be converted, or ""."""
    for name, (_, tree) in trees.items():
        fields = tree if isinstance(tree, dict) else {}
        settings = str([fields.get(key) for key in ("command", "environment", "volumes")]).lower()
        if _PROXY_GUARD.search(settings):
            return (
                f"the settings of service {name} may restrict access to them; set x-cube.ingress "
                "on each service that should be public"
            )
        if name in groups and (
            _PROXY_IMAGE.fullmatch(spec.groups[groups[name]].image)
            or _PROXY_SETTING.search(settings)
        ):
            return (
                f"the project has its own proxy, {name}, which sees only the containers on its "
                "node and cannot read deploy.labels; remove that service to let Cube serve the "
                "routes"
            )
    for name, group in spec.groups.items():
        for port in group.ports.values():
            number = port.publish or port.host
            if port.protocol is Protocol.TCP and number in (HTTP_PORT, HTTPS_PORT):
                return f"sites need port {number}; remove it from the ports of service {name}"
    if sum(len(route.matches) for route in routes) > MATCHES_MAX:
        return f"there are more than {MATCHES_MAX} routes; use x-cube.ingress instead"
    return ""


def _exclusion(group: GroupSpec) -> str:
    if group.docker.network_mode:
        return "the service sets network_mode"
    if group.middlewares:
        return "x-cube.middlewares requires x-cube.ingress"
    if group.cron:
        return "the service runs on a schedule"
    return "the service runs only once" if group.one_shot else ""


def _with_sites(reading: Reading, spec: JobSpec, accepted: list[Choice]) -> JobSpec:
    """Return the job with these sites. If they make it invalid, refuse them all instead."""
    if not accepted:
        return spec
    original = copy.deepcopy(reading.job)
    refusal = ""
    for name, port, scheme in dict.fromkeys(choice.backend for choice in accepted):
        own = [choice for choice in accepted if choice.route.group == name]
        draft = GroupDraft(reading, name)
        origin = own[0].route.path
        draft.put("ingress", sorted({str(choice.match.site) for choice in own}), origin)
        if scheme != "http":
            draft.put("ingress_tls" if scheme == "https" else "ingress_h2c", True, origin)
        if cookies := [choice.route.sticky_cookie for choice in own if choice.route.sticky_cookie]:
            draft.put("ingress_sticky_cookie", cookies[0], origin)
        if steps := _middlewares(own):
            draft.put("middlewares", steps, origin)
        existing = spec.groups[name].ports.get("http")
        if port == IMAGE_PORT:
            draft.put("ingress_image_port", True, origin)
        elif existing is None:
            draft.put("ports.http", {"target": port}, origin)
        elif (existing.target, existing.protocol) != (port, Protocol.TCP):
            refusal = (
                f"sites use the port named http, but service {name} already uses that name for a "
                "different port"
            )
    try:
        if not refusal:
            return _with_users(reading, parse_tree(reading.job, COMPOSE_FILE), accepted)
    except BadConfig as bad:
        error = bad.errors[0]
        refusal = f"the job would be invalid ({COMPOSE_FILE.path(error.path)}: {error.problem})"
    reading.job = original
    for choice in accepted:
        choice.refusal = refusal
    return spec


def _with_users(reading: Reading, spec: JobSpec, accepted: list[Choice]) -> JobSpec:
    """Store the logins' users, and return the job with the other secrets marked external."""
    external = set(spec.external)
    for choice in accepted:
        for name, users in choice.route.users.items():
            ref = StoredRef(StoredKind.SECRET, name)
            if users:
                reading.to_store[ref] = ValueToStore(ref, users, choice.route.path)
            else:
                external.add(ref.key)
    return msgspec.structs.replace(spec, external=tuple(sorted(external)))


def _middlewares(choices: list[Choice]) -> list[dict[str, object]]:
    """Return a group's middlewares as job file tables. Sites with the same chain share them."""
    chains = {str(choice.match.site): choice.route.middlewares for choice in choices}
    tables: list[dict[str, object]] = []
    for site, chain in sorted(chains.items()):
        sites = sorted(other for other in chains if chains[other] == chain)
        if site == sites[0]:
            tables += [MIDDLEWARE.render(step) | {"sites": sites} for step in chain]
    return tables


def _report(reading: Reading, choices: list[Choice]) -> None:
    served = {choice.match.site: choice.treatment for choice in choices if not choice.refusal}
    outcomes: dict[tuple[str, str], list[Choice]] = {}
    for choice in choices:
        site = choice.match.site
        # A refused route needs no warning if a site sends its requests to the same place.
        is_covered = not choice.route.guard and choice.treatment in (
            served.get(site),
            served.get(site._replace(path="")),
        )
        if not choice.refusal or not is_covered:
            outcomes.setdefault((choice.route.group, choice.refusal), []).append(choice)
    for (_, refusal), found in outcomes.items():
        route = found[0].route
        sites = sorted({str(choice.match.site) for choice in found if is_site(choice.match)})
        if refusal:
            _warn(reading, route, sites, refusal)
            continue
        locked = {str(choice.match.site) for choice in found if choice.route.is_protected}
        reading.open_routes |= set(sites) - locked
        urls = ", ".join(f"https://{site}{' (protected)' * (site in locked)}" for site in sites)
        parts = [f"Cube serves {urls} from {port_name(route.port, route.scheme)}"]
        if any(_LOCAL_NAME.fullmatch(choice.match.site.host) for choice in found):
            parts.append("non-public names get a certificate issued by the cluster")
        if any(map(is_wildcard, sites)):
            parts.append("* matches a single DNS label")
        if any(choice.match.site.path for choice in found):
            parts.append("paths are matched by whole segments")
        files = {name for one in found for name, users in one.route.users.items() if not users}
        parts += [f"secret {name} replaces the usersfile" for name in sorted(files)]
        parts += [route.remark, "to disable this, set x-cube: {ingress: []}"]
        reading.conversions.append(
            f"{reading.errors.at(route.path)}: {'; '.join(filter(None, parts))}"
        )


def _warn(reading: Reading, route: Route, sites: list[str], why: str) -> None:
    names = ", ".join(sites)
    port = f"ports: {{http: {{target: {max(route.port, 0) or 'PORT'}}}}}"
    advice = f"x-cube: {{ingress: [{names or 'HOST'}], {port}}}"
    without = " without that feature" if route.guard else ""
    if route.middlewares and not route.guard:
        without = " without the route's middlewares"
    remedy = f"to serve it to everyone{without}, add {advice}"
    sentence = f"{names or 'a route'} is not served: {why}; {remedy}"
    reading.note(route.path, sentence, Weight.DANGER)
