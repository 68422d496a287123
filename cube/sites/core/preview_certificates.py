"""Keep previews from using up the certificates that production needs.

Let's Encrypt issues 50 certificates a week for new names under a registered domain, and does not count
renewals. See https://letsencrypt.org/docs/rate-limits/. Previews may have half of them.
"""

from cube.model.cluster import ClusterState
from cube.model.network.certificates import LETS_ENCRYPT, SiteCertificate
from cube.model.previews import is_preview, is_preview_site
from cube.model.storage.stored_values import CERT
from cube.sites.core.certified_names import names_of

WEEK_MS = 7 * 86_400_000
WEEKLY_MAX = 25


def preview_problem(state: ClusterState, name: str, now_ms: int) -> str:
    """Return why the name must wait for its first certificate, or ""."""
    known = state.certificates.get(name)
    if state.settings.certificates.acme != LETS_ENCRYPT or (known and known.until_ms):
        return ""
    if not is_preview_site(state.apps, name) or _is_used_by_production(state, name):
        return ""
    domain = _domain_of(name)
    recent = [
        one
        for one in state.certificates.values()
        if _domain_of(one.name) == domain and is_preview_site(state.apps, one.name)
        if is_recent(one, now_ms)
    ]
    if len(recent) < WEEKLY_MAX:
        return ""
    return (
        f"previews have had {WEEKLY_MAX} certificates in a week, and the rest of Let's Encrypt's limit "
        f"is kept for production; wait, or store your own as {CERT}*.{name.partition('.')[2]}"
    )


def is_recent(certificate: SiteCertificate, now_ms: int) -> bool:
    return bool(certificate.until_ms) and now_ms - certificate.from_ms < WEEK_MS


def _is_used_by_production(state: ClusterState, name: str) -> bool:
    jobs = (
        job for job in state.jobs.values() if job.listed and not is_preview(state.apps, job.name)
    )
    names = (names_of(group) for job in jobs for group in job.spec.groups.values())
    return name == state.settings.ingress.dashboard_site or any(name in some for some in names)


def _domain_of(name: str) -> list[str]:
    """Return the last two labels. Under a suffix such as co.uk, several domains thus share a limit."""
    return name.split(".")[-2:]
