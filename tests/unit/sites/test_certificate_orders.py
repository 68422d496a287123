"""Table-driven and property-based tests for choosing the next certificate to order."""

import itertools
from functools import partial

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.network.certificates import (
    LETS_ENCRYPT,
    OFF,
    CertificateStage,
    SiteCertificate,
)
from cube.sites.core import certificates as machine
from cube.sites.core.certificate_status import explain_certificates, site_view
from cube.sites.core.certificates import (
    CHECK_INTERVAL_MS_MAX,
    CHECK_INTERVAL_MS_MIN,
    ORDERING_MS_MAX,
    RETRY_MS,
    RETRY_MS_MAX,
    UNANSWERED_MS,
    CleanUp,
    ForgetNames,
    OrderNext,
    SleepUntil,
    decide,
)
from cube.sites.core.certified_names import certified_names
from tests.support.builders import START_MS as NOW
from tests.support.builders import Machine, group, job
from tests.support.sites.certificate_orders import DAY, HOUR, SHOP, WWW, cert, state


def valid(name: str, from_ms: int = NOW, days: int = 90) -> SiteCertificate:
    return cert(
        name, "valid", from_ms=from_ms, until_ms=from_ms + days * DAY, authority=LETS_ENCRYPT
    )


@pytest.mark.parametrize(
    ("given_state", "checked_at", "wanted"),
    [
        (state(), {}, OrderNext(SHOP)),
        (state(acme=OFF), {}, SleepUntil(None)),
        (state(users=(SHOP, WWW)), {}, SleepUntil(None)),
        # Certificates are renewed after two thirds of their lifetime. Missing certificates are
        # ordered first.
        (state(valid(SHOP), valid(WWW), secrets=(SHOP, WWW)), {}, SleepUntil(NOW + 60 * DAY)),
        (state(valid(SHOP, NOW - 60 * DAY), secrets=(SHOP,)), {}, OrderNext(WWW)),
        (
            state(valid(SHOP, NOW - 60 * DAY), valid(WWW), secrets=(SHOP, WWW)),
            {},
            OrderNext(SHOP),
        ),
        # A user has removed the secret or switched to another CA.
        (state(valid(SHOP), valid(WWW), secrets=(SHOP,)), {}, OrderNext(WWW)),
        (
            state(valid(SHOP), valid(WWW), secrets=(SHOP, WWW), acme="https://ca.internal/"),
            {},
            OrderNext(SHOP),
        ),
        # A failed order is retried after a delay. An order in progress takes priority and blocks
        # all other orders.
        (
            state(cert(SHOP, "failed", retry_at_ms=NOW + 5), valid(WWW), secrets=(WWW,)),
            {},
            SleepUntil(NOW + 5),
        ),
        (state(cert(WWW, "ordering", since_ms=NOW)), {}, OrderNext(WWW, goes_on=True)),
        (
            state(cert(WWW, "ordering", since_ms=NOW)),
            {WWW: NOW},
            SleepUntil(NOW + CHECK_INTERVAL_MS_MIN),
        ),
        # Domains that do not point to the cluster are probed less and less often.
        (
            state(cert(SHOP, "waiting", since_ms=NOW - HOUR), cert(WWW, "waiting", since_ms=NOW)),
            {SHOP: NOW, WWW: NOW},
            SleepUntil(NOW + CHECK_INTERVAL_MS_MIN),
        ),
        # An unused certificate is kept until it expires, in case its job comes back.
        (
            state(valid("old.example.com", NOW - 90 * DAY), valid("gone.example.com")),
            {},
            ForgetNames(("old.example.com",)),
        ),
    ],
)
def test_next_certificate_action_is_chosen_from_the_cluster_state(
    given_state: ClusterState, checked_at: dict[str, int], wanted: machine.Decision
) -> None:
    assert decide(given_state, (SHOP, WWW), NOW, checked_at) == wanted


def test_failed_order_backoff_doubles_from_one_hour_up_to_one_day() -> None:
    certificate, waits = cert(SHOP, "ordering"), []
    for _ in range(40):
        certificate = machine.failed(certificate, "no", 0, NOW)
        waits.append(certificate.retry_at_ms - NOW)
    assert waits[:6] == [RETRY_MS << n for n in range(5)] + [RETRY_MS_MAX]
    assert set(waits[6:]) == {RETRY_MS_MAX}
    rate_limited = machine.failed(cert(SHOP, "ordering"), "too many", 3 * DAY, NOW)
    assert rate_limited.retry_at_ms == NOW + 3 * DAY


def test_certificate_is_ordered_only_if_the_domain_points_to_the_cluster_or_stays_unreachable() -> (
    None
):
    certificate = machine.waiting(None, SHOP, "", NOW)
    silent = partial(machine.may_order, certificate, leads_here=False, is_answered=False)
    assert machine.may_order(certificate, NOW, leads_here=True, is_answered=True)
    assert not silent(NOW + UNANSWERED_MS - 1)
    assert silent(NOW + UNANSWERED_MS)
    assert not machine.may_order(certificate, NOW + 100 * DAY, leads_here=False, is_answered=True)


def test_order_with_transient_errors_fails_only_after_an_hour() -> None:
    certificate = machine.ordering(None, SHOP, NOW)
    assert (
        machine.after_transient_error(certificate, "away", NOW + 5).stage
        is CertificateStage.ORDERING
    )
    assert (
        machine.after_transient_error(certificate, "away", NOW + ORDERING_MS_MAX).stage
        is CertificateStage.FAILED
    )


def test_list_of_hostnames_needing_certificates_has_no_duplicates_or_paths_or_ip_addresses() -> (
    None
):
    world = Machine()
    sites = ("shop.example.com/a", "shop.example.com", "10.0.0.1", "a.example.com")
    world.submit(job("one", {"g": group(ingress=sites), "h": group()}))
    world.submit(job("two", {"g": group(ingress=("a.example.com/x", "Z.example.com"))}))
    world.submit(job("gone", {"g": group(ingress=("gone.example.com",))}))
    world.do(c.DeleteJob("gone"))
    wanted = ("a.example.com", "shop.example.com", "z.example.com")
    assert certified_names(world.state) == wanted


@pytest.mark.parametrize(
    ("given_state", "words"),
    [
        (state(), "none: not ordered yet"),
        (state(acme=OFF), "none: not ordered: ingress_acme is off"),
        (state(users=(SHOP,)), f"own: from secret cert/{SHOP}"),
        (state(valid(SHOP), secrets=(SHOP,)), "valid: valid until 2024-02-12"),
        (state(valid(SHOP)), "none: not ordered yet"),
        (state(cert(SHOP, "waiting", message="no address")), "waiting: waiting: no address"),
        (state(cert(SHOP, "ordering")), "ordering: ordering"),
        (
            state(cert(SHOP, "failed", message="404", retry_at_ms=NOW + HOUR)),
            "failed: failed: 404; next attempt in 1h",
        ),
        (
            state(
                cert(SHOP, "failed", message="404", retry_at_ms=NOW + HOUR, until_ms=NOW + DAY),
                secrets=(SHOP,),
            ),
            "valid: valid until 2023-11-15; not renewed: 404; next attempt in 1h",
        ),
    ],
)
def test_site_view_describes_each_certificate_state(given_state: ClusterState, words: str) -> None:
    view = site_view(given_state, SHOP, NOW)
    assert f"{view.state}: {view.certificate}" == words


def test_why_command_reports_only_sites_with_an_overdue_certificate() -> None:
    world = Machine()
    world.submit(job("shop", {"web": group(ingress=(f"{SHOP}/x", WWW))}))
    known = world.state.job_named("shop")
    assert known is not None
    late = state(cert(SHOP, "waiting", message="it has no address"), valid(WWW), secrets=(WWW,))
    (found,) = explain_certificates(late, NOW, known)
    assert (found.group, found.summary) == (
        "web",
        f"certificate of {SHOP}: waiting: it has no address",
    )


class _World:
    """A simulation of site names, a CA with scripted answers and the resulting cluster state."""

    def __init__(self, names: tuple[str, ...]) -> None:
        self.names = names
        self.state = state()
        self.now_ms = NOW
        self.checked_at: dict[str, int] = {}
        self.orders: list[tuple[str, int]] = []

    def put(self, one: SiteCertificate, *, has_secret: bool = False) -> None:
        known = self.state
        self.state = msgspec.structs.replace(
            known, certificates=known.certificates.set(one.name, one)
        )
        if has_secret:
            new_secrets = state(secrets=(one.name,)).stored
            key = f"secret/cert/{one.name}"
            self.state = msgspec.structs.replace(
                self.state, stored=known.stored.set(key, new_secrets[key])
            )

    def step(self, answer: str) -> None:
        decision = decide(self.state, self.names, self.now_ms, self.checked_at)
        match decision:
            case ForgetNames() | CleanUp():
                raise AssertionError("all names are wanted, and none has a TXT record")
            case SleepUntil(at_ms=at_ms):
                assert at_ms is not None and at_ms > self.now_ms, "it would turn for ever"
                self.now_ms = at_ms
            case OrderNext(name=name, goes_on=goes_on):
                self._order(name, answer, goes_on=goes_on)

    def _order(self, name: str, answer: str, *, goes_on: bool) -> None:
        one, now_ms = self.state.certificates.get(name), self.now_ms
        ongoing = [
            one.name
            for one in self.state.certificates.values()
            if one.stage is CertificateStage.ORDERING
        ]
        assert ongoing == ([name] if goes_on else []), "one order at a time"
        self.checked_at[name] = now_ms
        if answer == "elsewhere" and not goes_on:
            self.put(machine.waiting(one, name, "elsewhere", now_ms))
            return
        if not goes_on:
            self.orders.append((name, now_ms))
        after = machine.ordering(one, name, now_ms)
        self.now_ms += 3_000
        match answer:
            case "no":
                self.put(machine.failed(after, "no", 0, self.now_ms))
            case "away":
                self.put(machine.after_transient_error(after, "away", self.now_ms))
            case "killed":  # a new leader takes over
                self.put(after)
                self.checked_at.clear()
            case _:
                settings = self.state.settings.certificates
                until_ms = self.now_ms + 90 * DAY
                done = machine.valid(after, self.now_ms, until_ms, settings, self.now_ms)
                self.put(done, has_secret=True)


@given(
    st.integers(1, 4),
    st.lists(st.sampled_from(["yes", "no", "elsewhere", "away", "killed"]), max_size=120),
)
def test_all_names_eventually_get_certificates_within_ca_rate_limits(
    count: int, answers: list[str]
) -> None:
    world = _World(tuple(f"n{number}.example.com" for number in range(count)))
    for answer in answers:
        world.step(answer)
        for name in world.names:
            at = [at_ms for known, at_ms in world.orders if known == name]
            pauses = [after - before for before, after in itertools.pairwise(at)]
            assert all(pause >= RETRY_MS for pause in pauses), "five failures an hour are the limit"
    start_ms = world.now_ms
    for _ in range(20 * count):
        if all(
            (certificate := world.state.certificates.get(name)) is not None
            and certificate.stage is CertificateStage.VALID
            for name in world.names
        ):
            break
        world.step("yes")
    else:
        raise AssertionError("some have none")
    assert world.now_ms - start_ms <= RETRY_MS_MAX + 90 * DAY + CHECK_INTERVAL_MS_MAX
