"""Stand in for POST /v1/jobs/prepare, which 0.3.0 lacks, by applying the agent's rules here.

Delete this module when upgrades from 0.3.0 are no longer supported.
"""

from __future__ import annotations

from collections.abc import Mapping

from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.compose.routes.withdraw import SiteRights
from cube.jobfile import losses
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig
from cube.model.job import JobSpec
from cube.model.levels import OLDEST_LEVEL
from cube.model.security.apps import App, NameKind, owner_of
from cube.model.views.dry_runs import PreparedJob


def prepare(
    client: Client, tree: Mapping[str, object], origin: str, *, inputs_changed: bool
) -> PreparedJob:
    """Compare a job with the one that it would replace. 0.3.0 has no anonymous volumes."""
    name, groups = tree.get("name"), tree.get("groups")
    if not isinstance(name, str) or not isinstance(groups, dict):
        return PreparedJob()  # the API will report the error
    try:
        job = client.job(name)
    except ApiProblem as problem:
        if problem.status != 404:
            raise
        return PreparedJob()
    try:
        old, new = parse_tree(job.spec), parse_tree(tree)
    except BadConfig:  # the agent may accept a job that this release does not
        signs = losses.signs_of_unrelated_job(job, origin, groups)
        return PreparedJob(job=job, signs_of_other_job=tuple(signs))
    return losses.prepare(job, old, new, origin, inputs_changed=inputs_changed)


def refused_sites(client: Client, spec: JobSpec) -> dict[str, str]:
    owners = {site.name: service.job for service in client.services() for site in service.sites}
    apps = {app.name: App(app.owned, app.granted) for app in client.apps()}
    caller = client.status().caller
    if caller is None:
        return SiteRights(owners, level=OLDEST_LEVEL).refusals(spec)
    app = caller.app or owner_of(apps, NameKind.JOB.of(spec.name))
    rights = SiteRights(owners, caller.role == "operator", app, apps.get(app, App()), OLDEST_LEVEL)
    return rights.refusals(spec)
