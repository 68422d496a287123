"""Decide when a name is validated through a TXT record (DNS-01, RFC 8555 §8.4) instead of HTTP."""

from cube.model.dns import DnsSettings, RecordType, hidden_from
from cube.model.network.certificates import SiteCertificate
from cube.model.storage.stored_values import CERT
from cube.sites.core.acme_interface import NameCheckResult, challenge_name
from cube.sites.core.dns_interface import Listing


def prefers_dns(certificate: SiteCertificate, reached: NameCheckResult) -> bool:
    """Return True if a name in the zone should be validated through DNS.

    HTTP needs no provider, so it is used if an authority can be expected to reach the name. That is
    only a guess, so the two methods take turns after failures.
    """
    if not reached.leads_here:
        return True
    return reached.is_private != bool(certificate.failures % 2)


def wildcard_problem(settings: DnsSettings, name: str) -> str:
    """Return the reason why these settings cannot certify a wildcard, or ""."""
    if settings.covers(name):
        return ""
    own = f"supply a certificate in the secret {CERT}{name}"
    if settings.provider:
        return (
            f"{name} is outside the dns_zone {settings.zone}, so no certificate is ordered; {own}"
        )
    return f"wildcards require the cluster settings dns_provider and dns_zone; set them, or {own}"


def listing_problem(name: str, listing: Listing) -> str:
    """Return the reason why the challenge for `name` cannot be published, or ""."""
    is_alias = any(record.type is RecordType.CNAME for record in listing.records)
    why = listing.failure or ("it is a CNAME, which Cube does not follow" if is_alias else "")
    place = challenge_name(name)
    wildcard = listing.wildcard
    if wildcard is not None and (hidden := hidden_from(wildcard.name, place)) != place:
        why = (
            f"the wildcard record {wildcard.name} would stop covering {hidden}, "
            f"so {name} needs records of its own first (see cube dns ls)"
        )
    return f"cannot create the TXT record {place}: {why}" if why else ""
