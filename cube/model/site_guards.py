"""Describe how a new version of a job changes the logins and allow lists of its sites."""

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network, collapse_addresses

from cube.model.cluster import ClusterState
from cube.model.job import JobSpec
from cube.model.levels import NAMES_SHOWN_MAX
from cube.model.lifecycle import NodeStatus
from cube.model.middlewares import Guard, guards_of
from cube.model.network.ingress import SiteName, covering_site, sites_of
from cube.model.spelling import Spelling
from cube.model.units import listed


def removals(
    old: JobSpec, new: JobSpec, spelling: Spelling, *, only_whole: bool = False
) -> list[str]:
    """Return a `path: message` sentence for each URL that `new` protects less than `old` does.

    `only_whole` omits the routine changes, which are other users and more addresses.
    """
    return [
        f"{spelling.group(group)}: {change} https://{place}"
        for place, group, before, after in _shared_places(old, new)
        for change in _weakenings(before, after, only_whole=only_whole)
    ]


def stale_proxies(state: ClusterState, spec: JobSpec, spelling: Spelling) -> list[str]:
    """Warn that a proxy keeps its configuration for as long as its agent is out of touch."""
    job = state.job_named(spec.name)
    names = sorted(node.name for node in state.nodes.values() if node.status is NodeStatus.DOWN)
    if job is None or not names:
        return []
    return [
        f"{spelling.group(group)}: if the proxy still runs on {listed(names, NAMES_SHOWN_MAX)}, it serves "
        f"https://{place} without the new protection until that node is back"
        for place, group, before, after in _shared_places(job.spec, spec)
        if any(_weakenings(after, before))
    ]


def _shared_places(
    old: JobSpec, new: JobSpec
) -> Iterator[tuple[SiteName, str, Sequence[Guard], Sequence[Guard]]]:
    """Yield each URL that both specs serve, with its new group, and its old and new guards."""
    old_sites, new_sites = sites_of(old), sites_of(new)
    for place in sorted(old_sites | new_sites):
        was, now = covering_site(old_sites, place), covering_site(new_sites, place)
        if was and now:
            before = guards_of(old.groups[old_sites[was]].middlewares, str(was))
            after = guards_of(new.groups[new_sites[now]].middlewares, str(now))
            if before != after:
                yield place, new_sites[now], before, after


def _weakenings(
    before: Sequence[Guard], after: Sequence[Guard], *, only_whole: bool = False
) -> Iterator[str]:
    old, new = ({one.login.secret for one in side if one.login} for side in (before, after))
    if old - new:
        if not new:
            yield "removes the login of"
        elif not only_whole:
            yield "changes who can log in to"
    lists = [one.allow for one in after if one.allow]
    if not all(any(_is_within(mine, one.allow) for mine in lists) for one in before if one.allow):
        if not lists:
            yield "removes the allow list of"
        elif not only_whole:
            yield "allows more addresses to reach"


def _is_within(inner: Sequence[str], outer: Sequence[str]) -> bool:
    def merged(*ranges: str) -> list[IPv4Network]:
        return list(collapse_addresses(map(IPv4Network, ranges)))

    return merged(*inner, *outer) == merged(*outer)
