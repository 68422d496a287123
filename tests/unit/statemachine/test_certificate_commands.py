"""Tests for the commands that store site certificates, their orders and their secrets."""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.network.certificates import (
    ACCOUNT,
    CERTIFICATES_MAX,
    CHALLENGE_LIFETIME_MS,
    CHALLENGES_MAX,
    LETS_ENCRYPT,
    ORDER,
    CertificateSettings,
    CertificateStage,
    SiteCertificate,
)
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.storage.stored_values import StoredKind, StoredRef
from cube.sites.core.certificates import OrderNext, SleepUntil, decide
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

NAME = "shop.example.com"


def secret(name: str, value: bytes = b"pem") -> c.OwnSecret:
    return c.OwnSecret(name, b"sealed " + value, len(value), value.ljust(32, b"."))


def advance(
    machine: Machine,
    stage: str,
    *secrets: c.OwnSecret,
    name: str = NAME,
    term: int = 1,
    challenges: tuple[tuple[str, str], ...] = (),
    **changes: int,
) -> Outcome:
    one = SiteCertificate(name=name, stage=CertificateStage(stage))
    one = msgspec.structs.replace(one, **changes)
    return machine.do(c.AdvanceCertificate(term, one, secrets, challenges))


def has(machine: Machine, name: str) -> bool:
    return StoredRef(StoredKind.SECRET, name).key in machine.state.stored


def reason(outcome: Outcome) -> RejectReason:
    assert isinstance(outcome, Rejected), outcome
    return outcome.reason


def test_certificate_order_is_stored_and_then_cleared_when_certificate_is_issued() -> None:
    machine = Machine()
    advance(machine, "ordering", secret(ACCOUNT))
    advance(machine, "ordering", secret(ORDER), challenges=(("token", "answer"),))
    assert machine.state.acme_challenges["token"].answer == "answer"
    assert has(machine, ACCOUNT) and has(machine, ORDER)
    assert load(dump(machine.state)) == machine.state
    assert advance(machine, "valid", secret(f"cert/{NAME}"), until_ms=5) == Done()
    assert machine.state.certificates[NAME].until_ms == 5
    assert has(machine, ACCOUNT) and has(machine, f"cert/{NAME}")
    assert not has(machine, ORDER) and not machine.state.acme_challenges
    assert violations(machine.state) == []
    assert [event.kind for event in machine.steps[-1].events] == ["set"]  # type: ignore[union-attr]


def test_cluster_managed_secret_keeps_only_its_newest_version() -> None:
    machine = Machine()
    for value in (b"first", b"second"):
        advance(machine, "valid", secret(f"cert/{NAME}", value))
    stored = machine.state.stored[f"secret/cert/{NAME}"]
    assert [(version.version, version.data) for version in stored.versions] == [
        (2, b"sealed second")
    ]
    assert stored.newest.is_ordered


def test_certificate_commands_from_a_stale_term_are_rejected() -> None:
    machine = Machine()
    machine.term = 2
    assert reason(advance(machine, "ordering", term=1)) is RejectReason.STALE_TERM
    assert reason(machine.do(c.ForgetCertificates(1, (NAME,)))) is RejectReason.STALE_TERM
    assert not machine.state.certificates


def test_certificate_secret_set_by_a_user_is_never_replaced_or_removed() -> None:
    machine = Machine()
    machine.do(c.StoreVersion(StoredKind.SECRET, "mine", b"sealed!", 3, b"f" * 32))
    user_secret = machine.state.stored["secret/mine"]
    user_secret = msgspec.structs.replace(user_secret, name=f"cert/{NAME}")
    before = machine.state.stored.set(user_secret.ref.key, user_secret)
    machine.state = msgspec.structs.replace(machine.state, stored=before)
    for stage in ("ordering", "valid"):
        assert reason(advance(machine, stage, secret(f"cert/{NAME}"))) is RejectReason.CONFLICT
    machine.do(c.ForgetCertificates(1, (NAME,)))
    assert machine.state.stored == before


@pytest.mark.parametrize(
    ("changes", "secrets"),
    [
        ({"name": ""}, ()),
        ({"name": "x" * 254}, ()),
        ({"challenges": (("", "answer"),)}, ()),
        ({"challenges": (("t" * 300, "answer"),)}, ()),
        ({}, (secret("db-password"),)),
        ({}, (secret("cert/other.example.com"),)),
        ({}, (c.OwnSecret(ACCOUNT, b"x", 3, b"f" * 32),)),
        ({}, (c.OwnSecret(ACCOUNT, b"sealed", 3, b""),)),
    ],
)
def test_invalid_command_to_advance_a_certificate_order_is_rejected(changes, secrets) -> None:  # type: ignore[no-untyped-def]
    machine = Machine()
    assert reason(advance(machine, "ordering", *secrets, **changes)) is RejectReason.INVALID
    assert not machine.state.certificates and not machine.state.stored


def test_acme_challenges_are_limited_in_number_and_expire() -> None:
    machine = Machine()
    for number in range(CHALLENGES_MAX + 5):
        machine.now_ms += 1
        advance(machine, "ordering", challenges=((f"t{number}", "answer"),))
    assert len(machine.state.acme_challenges) == CHALLENGES_MAX
    assert "t0" not in machine.state.acme_challenges
    machine.now_ms += CHALLENGE_LIFETIME_MS
    advance(machine, "ordering", challenges=(("new", "answer"),))
    assert list(machine.state.acme_challenges) == ["new"]


def test_certificate_can_be_ordered_while_users_have_filled_the_secret_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cube.statemachine.handlers.stored.STORE_BYTES_MAX", 1)
    machine = Machine()
    machine.do(c.StoreVersion(StoredKind.CONFIG, "filler", b"x", 1))
    advance(machine, "ordering", secret(ORDER))
    assert has(machine, ORDER)


def test_number_of_certificates_is_limited() -> None:
    machine = Machine()
    for number in range(CERTIFICATES_MAX):
        advance(machine, "waiting", name=f"n{number}.example.com")
    assert reason(advance(machine, "waiting")) is RejectReason.LIMIT
    assert advance(machine, "waiting", name="n0.example.com") == Done()


def test_forgetting_a_domain_removes_its_certificate_and_order() -> None:
    machine = Machine()
    advance(machine, "valid", secret(f"cert/{NAME}"))
    advance(machine, "ordering", secret(ORDER))
    machine.do(c.ForgetCertificates(1, (NAME, "unknown.example.com")))
    assert not machine.state.certificates and not machine.state.stored


def test_changing_certificate_settings_resets_failure_backoff() -> None:
    machine = Machine()
    advance(machine, "failed", failures=4, retry_at_ms=machine.now_ms + 1_000_000)
    machine.do(c.ChangeSettings(certificates=CertificateSettings(email="me@example.com")))
    certificate = machine.state.certificates[NAME]
    assert (certificate.stage, certificate.failures, certificate.retry_at_ms) == (
        CertificateStage.FAILED,
        0,
        0,
    )


@pytest.mark.parametrize("stage", ["failed", "waiting"])
def test_certificate_is_not_reissued_when_a_failed_switch_to_another_ca_is_reverted(
    stage: str,
) -> None:
    machine = Machine()
    machine.submit(job("shop", {"web": group(ingress=(NAME,))}))
    day_ms = 86_400_000
    until_ms = machine.now_ms + 90 * day_ms
    advance(machine, "valid", secret(f"cert/{NAME}"), from_ms=machine.now_ms, until_ms=until_ms)
    known = machine.state.certificates[NAME]
    machine.do(c.AdvanceCertificate(1, msgspec.structs.replace(known, authority=LETS_ENCRYPT)))
    machine.do(c.ChangeSettings(certificates=CertificateSettings(acme="https://ca.internal/")))
    assert decide(machine.state, (NAME,), machine.now_ms, {}) == OrderNext(NAME)
    failed_order = msgspec.structs.replace(
        machine.state.certificates[NAME], stage=CertificateStage(stage), message="no", failures=1
    )
    machine.do(c.AdvanceCertificate(1, failed_order))
    machine.do(c.ChangeSettings(certificates=CertificateSettings()))
    renewal_ms = machine.now_ms + 60 * day_ms
    assert decide(machine.state, (NAME,), machine.now_ms, {}) == SleepUntil(renewal_ms)
