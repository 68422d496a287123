"""Describe the status of site certificates for `cube service ls` and `cube why`."""

from __future__ import annotations

import datetime

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.network.certificates import OFF, CertificateStage, SiteCertificate
from cube.model.units import format_duration
from cube.model.views.services import SiteView
from cube.sites.core.certificates import secret_of, users_secret
from cube.sites.core.certified_names import names_of, reported_groups


def site_view(state: ClusterState, name: str, now_ms: int) -> SiteView:
    """Return the certificate status of a job's host name.

    The `certificate` field is a phrase such as `valid until 2027-03-18`.
    """
    if own := users_secret(state, name):
        return SiteView(name, "own", f"from secret {own.name}")
    secret = secret_of(state, name)
    certificate = state.certificates.get(name)
    is_off = state.settings.certificates.acme == OFF
    if certificate is not None and secret is not None and certificate.until_ms > now_ms:
        problem = "ingress_acme is off" if is_off else _problem(certificate, now_ms)
        renewal = f"; not renewed: {problem}" if problem else ""
        stolen = "; its key may have been stolen" if secret.newest.is_exposed else ""
        text = f"valid until {_date(certificate.until_ms)}{stolen}{renewal}"
        return SiteView(name, "valid", text, problem)
    if is_off:
        return SiteView(name, "none", "not ordered: ingress_acme is off", "ingress_acme is off")
    if certificate is None or certificate.stage is CertificateStage.VALID:
        return SiteView(name, "none", "not ordered yet")
    problem = _problem(certificate, now_ms)
    return SiteView(
        name,
        certificate.stage.value,
        f"{certificate.stage.value}: {problem}" if problem else certificate.stage.value,
        problem,
    )


def _problem(certificate: SiteCertificate, now_ms: int) -> str:
    if not certificate.message or certificate.stage is CertificateStage.VALID:
        return ""
    if certificate.stage is not CertificateStage.FAILED:
        return certificate.message
    wait = format_duration(max(0, certificate.retry_at_ms - now_ms) // 60_000 * 60_000)
    return f"{certificate.message}; next attempt in {wait}"


def _date(at_ms: int) -> str:
    return datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC).date().isoformat()


def explain_certificates(state: ClusterState, now_ms: int, job: Job) -> list[Explanation]:
    """Explain why certificates for the job's host names are delayed, ordered by group."""
    explanations = []
    for group, spec in sorted(reported_groups(state, job).items()):
        for name in names_of(spec):
            certificate = state.certificates.get(name)
            view = site_view(state, name, now_ms)
            if certificate is None or view.state == "own" or not _problem(certificate, now_ms):
                continue
            summary = f"certificate of {name}: {view.certificate}"
            explanations.append(
                Explanation(
                    job.name,
                    group,
                    (),
                    ExplanationKind.CERTIFICATE,
                    summary,
                    since_ms=certificate.since_ms,
                )
            )
    return explanations
