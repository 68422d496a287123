"""How far the certificates of sites are, in words: `cube service ls`, `cube why`."""

from __future__ import annotations

import datetime

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.network.certificates import OFF, CertificateStage, SiteCertificate
from cube.model.storage.stored_values import CERT
from cube.model.units import format_duration
from cube.model.views.services import SiteView
from cube.sites.core.certificates import secret_of
from cube.sites.core.certified_names import names_of


def site_view(state: ClusterState, name: str, now_ms: int) -> SiteView:
    """Of a host name that a job has. `certificate` is a sentence's end: `valid until 2027-03-18`."""
    secret, one = secret_of(state, name), state.certificates.get(name)
    if secret is not None and secret.is_users:
        return SiteView(name, "own", f"from secret {CERT}{name}")
    is_off = state.settings.certificates.acme == OFF
    if one is not None and secret is not None and one.until_ms > now_ms:
        trouble = "ingress_acme is off" if is_off else _trouble(one, now_ms)
        renewal = f"; not renewed: {trouble}" if trouble else ""
        stolen = "; its key may be stolen" if secret.newest.is_exposed else ""
        text = f"valid until {_date(one.until_ms)}{stolen}{renewal}"
        return SiteView(name, "valid", text, trouble)
    if is_off:
        return SiteView(name, "none", "not ordered: ingress_acme is off", "ingress_acme is off")
    if one is None or one.stage is CertificateStage.VALID:
        return SiteView(name, "none", "not ordered yet")
    trouble = _trouble(one, now_ms)
    return SiteView(
        name,
        one.stage.value,
        f"{one.stage.value}: {trouble}" if trouble else one.stage.value,
        trouble,
    )


def _trouble(one: SiteCertificate, now_ms: int) -> str:
    if not one.message or one.stage is CertificateStage.VALID:
        return ""
    if one.stage is not CertificateStage.FAILED:
        return one.message
    wait = format_duration(max(0, one.retry_at_ms - now_ms) // 60_000 * 60_000)
    return f"{one.message}; next attempt in {wait}"


def _date(at_ms: int) -> str:
    return datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC).date().isoformat()


def explain_certificates(state: ClusterState, now_ms: int, job: Job) -> list[Explanation]:
    """Of each host name whose certificate is late, by group."""
    found = []
    for group, spec in sorted(job.spec.groups.items()):
        for name in names_of(spec):
            one, view = state.certificates.get(name), site_view(state, name, now_ms)
            if one is None or view.state == "own" or not _trouble(one, now_ms):
                continue
            summary = f"certificate of {name}: {view.certificate}"
            found.append(
                Explanation(
                    job.name, group, (), ExplanationKind.CERTIFICATE, summary, since_ms=one.since_ms
                )
            )
    return found
