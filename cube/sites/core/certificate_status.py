"""Describe the status of site certificates for `cube service ls` and `cube why`."""

import datetime
from collections.abc import Iterator

from cube.model.cluster import ClusterState, Job
from cube.model.diagnostics.explain import Explanation, ExplanationKind
from cube.model.findings import CertificateExpired, CertificateExpiring, Finding
from cube.model.network.certificates import OFF, CertificateStage, SiteCertificate
from cube.model.units import format_duration, format_time
from cube.model.views.services import SiteView
from cube.sites.core.certificates import secret_of, users_secret
from cube.sites.core.certified_names import names_of, reported_groups

EXPIRY_NOTICE_MS = 14 * 86_400_000


def site_view(state: ClusterState, name: str, now_ms: int) -> SiteView:
    """Return the certificate status of a job's host name.

    The `certificate` field is a phrase such as `valid until 2027-03-18`.
    """
    if own := users_secret(state, name):
        until_ms = own.newest.expires_at_ms
        validity = f", {'valid until' if now_ms < until_ms else 'expired on'} {_date(until_ms)}"
        return SiteView(name, "own", f"from secret {own.name}{validity if until_ms else ''}")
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


def expiry_findings(state: ClusterState, now_ms: int) -> Iterator[Finding]:
    """Yield a finding for each job with a user's certificate that has expired, or is about to."""
    due = (one for one in state.stored.values() if one.newest.expires_at_ms)
    if not any(one.newest.expires_at_ms - now_ms <= EXPIRY_NOTICE_MS for one in due):
        return
    for job in state.jobs.values():
        groups = reported_groups(state, job).values() if job.listed and not job.stopped else ()
        secrets = (users_secret(state, name) for group in groups for name in names_of(group))
        dates = [(one.newest.expires_at_ms, one.name) for one in secrets if one]
        until_ms, secret = min((date for date in dates if date[0]), default=(0, ""))
        if not secret or until_ms - now_ms > EXPIRY_NOTICE_MS:
            continue
        has_expired = until_ms <= now_ms
        advice = "store a new one, or remove the secret to let Cube order one"
        # The warning stays, hidden, or the expiry would be announced as its resolution.
        detail = f"it is valid until {format_time(until_ms)}; {advice}"
        yield CertificateExpiring(job.name, secret, detail=detail, is_hidden=has_expired)
        if has_expired:
            detail = f"browsers have refused it since {format_time(until_ms)}; {advice}"
            yield CertificateExpired(job.name, secret, detail=detail, is_outage=True)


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
