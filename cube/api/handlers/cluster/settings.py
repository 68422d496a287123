"""Handlers for /v1/cluster/settings, the settings that all nodes share."""

import asyncio
import ipaddress
import math
import re
from typing import Annotated

import msgspec

from cube.api.bodies import Duration, read_json, within
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid
from cube.data.explain.failures import describe_failure
from cube.model import commands
from cube.model.cluster import (
    FINISHED_FOR_MS_MIN,
    FINISHED_PER_SLOT_MAX,
    ClusterSettings,
    ClusterState,
)
from cube.model.dns import (
    DNS_SECRET,
    PROVIDER,
    PROVIDER_TTLS_S_MIN,
    RFC2136,
    TTL_S_MAX,
    TTL_S_MIN,
    ZONE,
    DnsError,
    DnsSettings,
)
from cube.model.errors import VolumeFailed
from cube.model.images.references import REFERENCE, REFERENCE_CHARS_MAX
from cube.model.job import PlacementPolicy
from cube.model.network.addressing import RANGES, NetworkSettings, Transport
from cube.model.network.certificates import CA_CHARS_MAX, LETS_ENCRYPT, OFF, CertificateSettings
from cube.model.network.ingress import (
    PROXY_IMAGE,
    TRUSTED_PROXIES_MAX,
    UNSET_IMAGE,
    IngressSettings,
    has_valid_punycode,
)
from cube.model.network.lookups import LOOKUPS_MAX
from cube.model.outcome import Done
from cube.model.parsing.addresses import is_host_ipv4, is_loopback
from cube.model.storage.operations import FailureCode, VolumeSettings
from cube.model.storage.repository import (
    BANDWIDTH_BYTES_PER_S_MIN,
    CREDENTIALS_SECRET,
    PASSWORD_SECRET,
    address_error,
)
from cube.model.storage.requests import OperationKind
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.model.units import (
    exact_duration,
    exact_size,
    format_duration,
    parse_duration_ms,
    parse_size_bytes,
)
from cube.model.views.cluster import SettingsChanged, SettingsView
from cube.scheduler import weakenings
from cube.sites.core.floating_status import address_findings, holder_of
from cube.sites.core.scratch_records import try_writes

# values of the `level` setting; `hold` keeps the cluster at its current feature level
AUTO = "auto"
HOLD = "hold"
TAKE_TIMEOUT_S = 20.0  # for the old floating address's lease to end, and the nodes to probe the LAN
LAST_CHANCE_S = 4.0  # once nodes report a problem, which may leave one that can hold the address
_EMAIL = re.compile(r"[^\s@,]{1,200}@[^\s@,]{1,253}")
_DIRECTORY = re.compile(r"https://[\x21-\x7e]{1,1000}")
_CERTIFICATES = re.compile(
    r"(\s*-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----)+\s*"
)
_CHECK_HINT = f"check the address and the credentials in the secret {CREDENTIALS_SECRET}"
_CHECK_HINTS = {
    FailureCode.WRONG_PASSWORD: f"cube secret set {PASSWORD_SECRET}    (with its existing password)",
    FailureCode.NO_TOOLS: "install it on every host",
    FailureCode.ENGINE: "check the container engine on that node",
}


class SettingsBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to the cluster's settings. Omitted fields keep their current values."""

    policy: PlacementPolicy | None = None
    preemption: bool | None = None
    rebalance: bool | None = None
    finished_per_slot: Annotated[int | None, within(1, FINISHED_PER_SLOT_MAX)] = None
    finished_for: Duration | None = None
    finished_beyond: Duration | None = None
    network: bool | None = None
    network_range: str | None = None
    network_transport: Transport | None = None
    network_outbound: bool | None = None
    ingress_email: str | None = None
    ingress_acme: str | None = None
    ingress_acme_ca: str | None = None
    ingress_image: str | None = None
    ingress_trusted_proxies: str | None = None
    ingress_balanced: str | None = None
    ingress_address: str | None = None
    dashboard_site: str | None = None
    dns_provider: str | None = None
    dns_zone: str | None = None
    dns_ttl: Duration | None = None
    level: str | None = None
    volume_repository: str | None = None
    volume_bandwidth: str | int | None = None
    volume_password_saved: bool | None = None
    volume_backups: bool | None = None


async def show_settings(call: Call) -> Reply[SettingsView]:
    """Show the cluster's settings."""
    return call.json(_view(call.state))


async def change_settings(call: Call) -> Reply[SettingsChanged]:
    """Change the cluster's settings. Omitted settings keep their current values.

    A request that replaces a working `ingress_address` waits until a node holds the new one. If
    none can, that setting is restored, and the response is 409.
    """
    body, data = await read_json(call, SettingsBody)
    _ = _command(ClusterSettings(), body)  # reject invalid values before any waiting
    _check_unused(call.state, body.ingress_address)
    if (body.dns_provider, body.dns_zone, body.dns_ttl) != (None, None, None):
        await call.catch_up()
        await _check_zone(call, _dns(call.state.settings.ingress.dns, body))
    if body.dashboard_site not in (None, "", OFF) and not call.api.access.tokens:
        why = "this cluster does not require tokens, so any visitor could control it"
        hint = "use cube ui, or a cluster that does not run with --insecure"
        raise Problem("refused", f"cannot serve the dashboard as a site: {why}", hint=hint)
    repository_id = ""
    if body.volume_repository not in (None, "", OFF):
        await call.catch_up()  # the secrets may have just been set through another node
        repository_id = await _check_repository(call, str(body.volume_repository))
    # Related settings are written together, so catch up with the log first to avoid overwriting
    # other users' changes.
    await call.catch_up()
    working_address = call.state.settings.ingress.address if holder_of(call.state) else ""
    command = _command(call.state.settings, body, repository_id, call.api.now_ms())
    proposed = await call.propose(command, data)
    outcome = proposed.outcome
    assert isinstance(outcome, Done), outcome
    new_address = _floating_address(body.ingress_address or "")
    if working_address and new_address not in ("", working_address):
        await _keep_or_restore(call, new_address, working_address)
    return call.json(SettingsChanged(_view(call.state), outcome.changed, proposed.index))


async def _keep_or_restore(call: Call, address: str, previous: str) -> None:
    """Wait until a node holds the floating address, or else restore `previous` and raise Problem.

    This continues if the client disconnects, because the server does not cancel its handlers.
    """
    cluster = call.api.cluster
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + TAKE_TIMEOUT_S
    why = "no node acquired it in time"
    while (state := cluster.state()).settings.ingress.address == address:
        if holder_of(state):
            return
        for finding in address_findings(state):
            why = finding.detail
            deadline_s = min(deadline_s, now_s() + LAST_CHANCE_S)
        if now_s() >= deadline_s:
            ingress = msgspec.structs.replace(state.settings.ingress, address=previous)
            await cluster.propose(commands.ChangeSettings(ingress=ingress), actor=call.actor)
            raise Problem(
                "refused",
                f"cannot use the floating address {address}: {why}; reverted to {previous}",
                hint="choose an unused address on the hosts' LAN",
            )
        await cluster.wait_index(state.index + 1, math.ceil((deadline_s - now_s()) * 1000))
    raise Problem("refused", f"the floating address was changed again before a node held {address}")


def _command(
    current: ClusterSettings, body: SettingsBody, repository_id: str = "", now_ms: int = 0
) -> commands.ChangeSettings:
    count = body.finished_per_slot
    if count is not None and not 1 <= count <= FINISHED_PER_SLOT_MAX:
        raise invalid("finished_per_slot", f"must be between 1 and {FINISHED_PER_SLOT_MAX}")
    finished_for_ms = _duration_ms("finished_for", body.finished_for)
    if finished_for_ms is not None and 0 < finished_for_ms < FINISHED_FOR_MS_MIN:
        least = format_duration(FINISHED_FOR_MS_MIN)
        raise invalid("finished_for", f"must be at least {least}, or 0 for no age limit")
    return commands.ChangeSettings(
        body.policy,
        body.preemption,
        body.rebalance,
        count,
        finished_for_ms,
        _duration_ms("finished_beyond", body.finished_beyond),
        _network(current.network, body),
        _certificates(current.certificates, body),
        _ingress(current.ingress, body),
        _hold_level(body.level),
        _volumes(current.volumes, body, repository_id, now_ms),
    )


async def _check_repository(call: Call, address: str) -> str:
    """Open or initialise the repository with the cluster's secrets, and return its id.

    May raise Problem.
    """
    what = f"cannot use the repository {address}"
    password = call.state.stored.get(StoredRef(StoredKind.SECRET, PASSWORD_SECRET).key)
    if password is None:
        why = f"the secret {PASSWORD_SECRET} is not set"
        raise Problem("refused", f"{what}: {why}", hint=f"cube secret set {PASSWORD_SECRET}")
    node = call.state.name_of_node(call.api.cluster.node_id())
    if call.api.volumes is None:
        why = f"{node} has no container engine to check it with"
        raise Problem("refused", f"{what}: {why}", hint="use --addr with a node that runs Docker")
    try:
        return await call.api.volumes.check_repository(address)
    except VolumeFailed as error:
        failure = describe_failure(error.failure, OperationKind.BACKUP, "", node)
        is_gone = error.failure.code is FailureCode.REPOSITORY_GONE
        hint = failure.hint if is_gone else _CHECK_HINTS.get(error.failure.code, _CHECK_HINT)
        if error.failure.code is FailureCode.REPOSITORY and password.newest.is_exposed:
            hint = f"cube secret set {PASSWORD_SECRET}    (with a new password)"
        raise Problem("refused", f"{what}: {failure.why}", hint=hint) from None


async def _check_zone(call: Call, dns: DnsSettings) -> None:
    """Raise Problem unless the credentials can change records in the zone. No site is changed."""
    if not dns.provider:
        return
    if not dns.zone:
        raise invalid("dns_zone", "is required when dns_provider is set (for example, example.com)")
    current = call.state.settings.ingress.dns
    is_new = (dns.provider, dns.ttl_s) != (current.provider, current.ttl_s)
    if is_new and dns.ttl_s < (least_s := PROVIDER_TTLS_S_MIN.get(dns.provider, 0)):
        why = f"{dns.provider} accepts no TTL below {least_s}s"
        raise Problem(
            "refused", f"cannot use the zone {dns.zone}: {why}", hint=f"add dns_ttl={least_s}s"
        )
    provider = call.api.dns_provider()
    if failure := (await provider.read(dns, [dns.zone]))[dns.zone].failure:
        hint = f"check dns_provider and dns_zone, or run cube secret set {DNS_SECRET} FILE"
        if failure.error is DnsError.NO_LIBRARY:
            hint = (
                "choose another dns_provider, or run every agent from a Python environment with "
                "Cube and dns-lexicon[full]; libraries cannot be added to the single executable"
            )
        raise Problem("refused", f"cannot use the zone {dns.zone}: {failure}", hint=hint)
    scratch = f"cube-test.{dns.zone}"  # the leader may be testing too, with another name
    if failure := await try_writes(provider, dns, scratch):
        hint = f"let the credentials change the zone's records, and run cube secret set {DNS_SECRET} FILE"
        raise Problem("refused", f"cannot change the test record {scratch}: {failure}", hint=hint)


def _network(current: NetworkSettings, body: SettingsBody) -> NetworkSettings | None:
    """Return the new network settings, or None if the request does not change them.

    The address range can be chosen only when the network is first enabled.
    """
    if body.network_outbound is False:  # that would not stop the tasks outside the task network
        raise invalid("network_outbound", "can be turned off only by cube host rebuild --drill")
    if body.network_outbound:
        current = msgspec.structs.replace(current, is_closed=False)
    if body.network is None and body.network_range is None and body.network_transport is None:
        return current if body.network_outbound else None
    range_ = body.network_range or current.range or RANGES[0]
    if range_ not in RANGES:
        raise invalid("network_range", f"must be one of {', '.join(RANGES)}")
    if current.range and range_ != current.range:
        raise invalid("network_range", f"is {current.range} and cannot be changed")
    enabled = current.enabled if body.network is None else body.network
    return msgspec.structs.replace(
        current,
        enabled=enabled,
        range=range_ if enabled else current.range,
        transport=body.network_transport or current.transport,
    )


def _certificates(current: CertificateSettings, body: SettingsBody) -> CertificateSettings | None:
    email = body.ingress_email
    acme = body.ingress_acme
    acme_ca = body.ingress_acme_ca
    if email is None and acme is None and acme_ca is None:
        return None
    if email and not _EMAIL.fullmatch(email):
        raise invalid("ingress_email", "is not an email address")
    if acme == "on":
        acme = LETS_ENCRYPT
    if acme is not None and acme != OFF and not _DIRECTORY.fullmatch(acme):
        raise invalid("ingress_acme", "must be on, off or the https:// URL of an ACME directory")
    if acme_ca and (len(acme_ca) > CA_CHARS_MAX or not _CERTIFICATES.fullmatch(acme_ca)):
        raise invalid(
            "ingress_acme_ca", "must contain certificates in PEM format (BEGIN CERTIFICATE)"
        )
    return CertificateSettings(
        current.email if email is None else email,
        current.acme if acme is None else acme,
        current.acme_ca if acme_ca is None else acme_ca,
    )


def _ingress(current: IngressSettings, body: SettingsBody) -> IngressSettings | None:
    image = body.ingress_image
    proxies = body.ingress_trusted_proxies
    if image and (not REFERENCE.fullmatch(image) or len(image) > REFERENCE_CHARS_MAX):
        raise invalid("ingress_image", f'must be an image reference, such as "{PROXY_IMAGE}"')
    if image in ("", PROXY_IMAGE):  # a client may send back the settings that it has read
        image = UNSET_IMAGE
    changed = current
    if image is not None:
        changed = msgspec.structs.replace(changed, image=image)
    if proxies is not None:
        changed = msgspec.structs.replace(changed, trusted_proxies=_trusted_proxies(proxies))
    if body.ingress_balanced is not None:
        changed = msgspec.structs.replace(changed, balanced=_balanced(body.ingress_balanced))
    if body.ingress_address is not None:
        changed = msgspec.structs.replace(changed, address=_floating_address(body.ingress_address))
    if body.dashboard_site is not None:
        changed = msgspec.structs.replace(changed, dashboard_site=_dashboard(body.dashboard_site))
    changed = msgspec.structs.replace(changed, dns=_dns(current.dns, body))
    return None if changed == current else changed


def _dns(current: DnsSettings, body: SettingsBody) -> DnsSettings:
    provider = current.provider
    zone = current.zone
    ttl_s = current.ttl_s
    if body.dns_provider is not None:
        provider = "" if body.dns_provider == OFF else body.dns_provider.lower()
        if provider and not PROVIDER.fullmatch(provider):
            raise invalid("dns_provider", f"must be a name such as cloudflare, {RFC2136} or {OFF}")
    if body.dns_zone is not None:
        zone = body.dns_zone.lower().removesuffix(".")
        if zone and not ZONE.fullmatch(zone):
            raise invalid("dns_zone", "must be a single zone name, such as example.com")
    if (ttl_ms := _duration_ms("dns_ttl", body.dns_ttl)) is not None:
        ttl_s, rest_ms = divmod(ttl_ms, 1000)
        if rest_ms or not TTL_S_MIN <= ttl_s <= TTL_S_MAX:
            raise invalid(
                "dns_ttl", f"must be a whole number of seconds from {TTL_S_MIN} to {TTL_S_MAX}"
            )
    return DnsSettings(provider, zone, ttl_s)


def _dashboard(text: str) -> str:
    host = "" if text == OFF else text.lower()
    is_name = ZONE.fullmatch(host) and has_valid_punycode(host) and re.search("[a-z]", host)
    if host and not is_name:
        raise invalid("dashboard_site", f"must be a host name, such as cube.example.com, or {OFF}")
    return host


def _balanced(text: str) -> tuple[str, ...]:
    names = () if text == OFF else tuple(dict.fromkeys(text.lower().replace(",", " ").split()))
    if len(names) > LOOKUPS_MAX or not all(ZONE.fullmatch(one.removeprefix("*.")) for one in names):
        problem = (
            f"must list up to {LOOKUPS_MAX} names, such as example.com,*.example.com, or be {OFF}"
        )
        raise invalid("ingress_balanced", problem)
    return names


def _floating_address(text: str) -> str:
    if text in ("", OFF):
        return ""
    if ":" in text:
        raise invalid("ingress_address", "must be an IPv4 address; IPv6 is not supported")
    if not is_host_ipv4(text) or is_loopback(text):
        problem = f"must be an unused address on the hosts' LAN, such as 192.168.1.50, or {OFF}"
        raise invalid("ingress_address", problem)
    return text


def _check_unused(state: ClusterState, address: str | None) -> None:
    """Raise Problem if the cluster already uses the floating address. Nodes check the rest."""
    if not address or address == OFF:
        return
    for node in state.nodes.values():
        if address in (node.facts.advertise, node.facts.local):
            raise invalid("ingress_address", f"is the address of {node.name}; choose an unused one")
    range_ = state.settings.network.range
    if range_ and ipaddress.ip_address(address) in ipaddress.ip_network(range_):
        raise invalid(
            "ingress_address", f"is in the tasks' network {range_}, not in the hosts' LAN"
        )


def _trusted_proxies(text: str) -> tuple[str, ...]:
    """Parse addresses and networks that are separated by commas or white space."""
    key = "ingress_trusted_proxies"
    words = text.replace(",", " ").split()
    if len(words) > TRUSTED_PROXIES_MAX:
        raise invalid(key, f"must list at most {TRUSTED_PROXIES_MAX} networks")
    problem = "must list addresses or networks, such as 192.0.2.7,10.0.0.0/24"
    if "%" in text:  # Python accepts an IPv6 zone, but the proxy would reject its configuration
        raise invalid(key, problem)
    try:
        return tuple(dict.fromkeys(str(ipaddress.ip_network(word)) for word in words))
    except ValueError:
        raise invalid(key, problem) from None


def _volumes(
    current: VolumeSettings, body: SettingsBody, repository_id: str, now_ms: int
) -> VolumeSettings | None:
    changed = current
    if body.volume_repository is not None:
        address = "" if body.volume_repository == OFF else body.volume_repository
        if address and (problem := address_error(address)):
            raise invalid("volume_repository", problem)
        changed = msgspec.structs.replace(changed, repository=address, repository_id=repository_id)
    if body.volume_bandwidth is not None:
        try:
            rate = parse_size_bytes(body.volume_bandwidth)
        except ValueError as error:
            raise invalid("volume_bandwidth", str(error)) from None
        if 0 < rate < BANDWIDTH_BYTES_PER_S_MIN:
            raise invalid("volume_bandwidth", "must be at least 1KiB per second, or 0 for no limit")
        changed = msgspec.structs.replace(changed, bandwidth_bytes_per_s=rate)
    if body.volume_backups is not None:
        changed = msgspec.structs.replace(changed, is_read_only=not body.volume_backups)
    if body.volume_backups and current.is_read_only:
        changed = msgspec.structs.replace(changed, resumed_at_ms=now_ms)
    if body.volume_backups or not changed.repository:
        changed = msgspec.structs.replace(changed, is_copy=False)
    if body.volume_password_saved is not None:
        is_unsaved = not body.volume_password_saved
        changed = msgspec.structs.replace(changed, is_password_unsaved=is_unsaved)
    return None if changed == current else changed


def _hold_level(level: str | None) -> bool | None:
    if level not in (None, AUTO, HOLD):
        raise invalid("level", f"must be {AUTO} or {HOLD}")
    return None if level is None else level == HOLD


def _duration_ms(key: str, value: str | float | None) -> int | None:
    if value is None:
        return None
    try:
        return parse_duration_ms(value)
    except ValueError as error:
        raise invalid(key, str(error)) from None


def _view(state: ClusterState) -> SettingsView:
    settings = state.settings
    return SettingsView(
        settings.policy.value,
        settings.preemption,
        settings.rebalance,
        settings.finished_per_slot,
        exact_duration(settings.finished_for_ms),
        exact_duration(settings.finished_beyond_ms),
        settings.network.enabled,
        settings.network.range,
        settings.network.transport.value,
        settings.certificates.email,
        settings.certificates.acme,
        settings.certificates.acme_ca,
        settings.ingress.chosen_image,
        HOLD if settings.hold_level else AUTO,
        state.level,
        settings.volumes.repository,
        exact_size(settings.volumes.bandwidth_bytes_per_s),
        not settings.volumes.is_password_unsaved,
        ",".join(settings.ingress.trusted_proxies),
        not settings.volumes.is_read_only,
        ingress_address=settings.ingress.address,
        ingress_balanced=",".join(settings.ingress.balanced),
        dashboard_site=settings.ingress.dashboard_site,
        dns_provider=settings.ingress.dns.provider or OFF,
        dns_zone=settings.ingress.dns.zone,
        network_outbound=not settings.network.is_closed,
        losses=weakenings.of_settings(state),
        dns_ttl=exact_duration(settings.ingress.dns.ttl_s * 1000),
    )
