"""Tests for joining with a token: which nodes are admitted, and where the secret is sent."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.diagnostics.log_throttle import LOG_INTERVAL_MS
from cube.model.errors import BadPacket, OutcomeUnknown, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.lifecycle import NodeStatus
from cube.model.security.join_tokens import join_token_id
from cube.model.security.trust import (
    CertificateIdentity,
    NodeRole,
    secret_hash,
)
from cube.ports.trust import EnrolGrant, EnrolRefusal, EnrolRequest, RefusalCode
from cube.trust.adapters.authority import read_node_certificate
from cube.trust.adapters.envelope import open_envelope
from cube.trust.admission import (
    HOSTS_MAX,
    WRONG_FORGET_MS,
    WRONG_MAX,
    WrongSecretLimiter,
)
from cube.trust.joining.certificates import (
    CA,
    CERTIFICATE,
    KEY,
    Enrolment,
    EnrolmentService,
)
from cube.trust.joining.keyring import Keyring
from tests.fakes.cluster import FakeCluster
from tests.fakes.disk import FakeDisk
from tests.support.builders import Machine
from tests.support.trust.enrolment import (
    CERTIFICATES,
    HOST,
    KEYS,
    NEW_SECRET,
    NODE,
    NODE_KEY,
    NODE_REQUEST,
    EnrolmentRig,
)
from tests.support.virtual_time import run_virtual


def test_node_with_a_valid_join_token_gets_a_certificate_and_the_cluster_keys() -> None:
    service = EnrolmentRig()
    grant = service.ask(names=("10.0.0.2", "n3.internal"))
    assert isinstance(grant, EnrolGrant)
    CERTIFICATES.verify_issued(grant.certificate_pem, service.ca, NODE_KEY)
    found = read_node_certificate(grant.certificate_pem)
    assert (found.cluster_id, found.node_id, found.role) == ("cluster-1", NODE, NodeRole.NODE)
    assert grant.keys == KEYS
    assert service.service.ca() == service.ca


def test_rotated_join_token_is_rejected_immediately() -> None:
    service = EnrolmentRig()
    service.machine.do(c.CreateJoinToken(secret_hash(NEW_SECRET), ends_others=True))
    assert service.refusal() is RefusalCode.WRONG_SECRET
    assert isinstance(service.ask(secret=NEW_SECRET), EnrolGrant)
    service.machine.do(c.RemoveJoinToken(join_token_id(secret_hash(NEW_SECRET))))
    assert service.refusal(secret=NEW_SECRET) is RefusalCode.WRONG_SECRET
    assert service.refusal(secret=b"") is RefusalCode.WRONG_SECRET


def test_enrolment_rejects_ids_of_removed_and_registered_nodes() -> None:
    service = EnrolmentRig()
    service.machine.do(c.SetNodeStatus(1, NodeId("id-n1"), NodeStatus.DOWN))
    service.machine.do(c.RemoveNode(NodeId("id-n1")))
    assert service.refusal(node_id=NodeId("id-n1")) is RefusalCode.REMOVED
    assert service.refusal(node_id=NodeId("id-n2")) is RefusalCode.TAKEN
    assert isinstance(service.ask(), EnrolGrant)
    assert isinstance(service.ask(), EnrolGrant)  # a retry after a lost response


@pytest.mark.parametrize(
    "changes",
    [
        {"node_id": ""},
        {"node_id": "a/b"},
        {"node_id": "x" * 51},
        {"node_id": "n\n"},
        {"request_pem": ""},
        {"request_pem": "x" * 100_000},
        {"names": ("x",) * 9},
        {"names": ("näme",)},
    ],
)
def test_malformed_enrolment_request_is_rejected_as_invalid(changes: dict[str, Any]) -> None:
    assert EnrolmentRig().refusal(**changes) is RefusalCode.INVALID


def test_enrolment_is_unavailable_without_a_ca_or_the_cluster_key() -> None:
    service = EnrolmentRig()
    service.cluster.world = Machine()
    assert service.refusal() is RefusalCode.NOT_READY
    with pytest.raises(Unavailable):
        service.service.ca()
    service = EnrolmentRig()
    service.keyring.take(msgspec.structs.replace(KEYS, cluster_key=b"x" * 32))
    assert service.refusal() is RefusalCode.NOT_READY


def test_host_that_guesses_secrets_is_rate_limited_but_other_hosts_are_not() -> None:
    service = EnrolmentRig()
    for _ in range(WRONG_MAX):
        assert service.refusal(secret=b"x" * 16) is RefusalCode.WRONG_SECRET
    # The host is rate limited even though it now sends the correct secret.
    assert service.refusal() is RefusalCode.LIMITED
    assert isinstance(service.ask("10.0.0.3"), EnrolGrant)
    service.clock.advance(WRONG_FORGET_MS)
    assert isinstance(service.ask(), EnrolGrant)


def test_enrolment_rejections_are_logged_at_most_once_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Unauthenticated clients can send unlimited requests and must not flood the log."""
    service = EnrolmentRig()
    for minute in range(3):
        for number in range(100):
            assert isinstance(service.ask(f"10.{minute}.0.{number}", secret=b"x"), EnrolRefusal)
        service.clock.advance(LOG_INTERVAL_MS)
    messages = [record.getMessage() for record in caplog.records]
    assert [line.split()[1] for line in messages] == ["count=1", "count=100", "count=100"]


def test_successful_joins_from_one_address_are_not_rate_limited() -> None:
    service = EnrolmentRig()
    for number in range(3 * WRONG_MAX):
        assert isinstance(service.ask(node_id=NodeId(f"n-{number}")), EnrolGrant)


def test_rate_limiter_tracks_a_bounded_number_of_hosts() -> None:
    wrong = WrongSecretLimiter()
    for number in range(HOSTS_MAX + 100):
        wrong.note(f"h{number}", 0)
    assert len(wrong._hosts) == HOSTS_MAX


def test_node_can_renew_its_certificate_until_it_is_removed() -> None:
    service = EnrolmentRig()
    me = CertificateIdentity(ClusterId("cluster-1"), NodeRole.NODE, NodeId("id-n1"))
    certificate = service.service.renew(me, NODE_REQUEST, ["10.0.0.1"])
    assert isinstance(certificate, str)
    assert read_node_certificate(certificate).node_id == "id-n1"
    assert isinstance(service.service.renew(me, NODE_REQUEST, ["x"] * 9), EnrolRefusal)
    service.machine.do(c.SetNodeStatus(1, NodeId("id-n1"), NodeStatus.DOWN))
    service.machine.do(c.RemoveNode(NodeId("id-n1")))
    refusal = service.service.renew(me, NODE_REQUEST, [])
    assert isinstance(refusal, EnrolRefusal) and refusal.code is RefusalCode.REMOVED


# Expiring and single-use tokens


def test_single_use_token_admits_one_node_despite_concurrent_requests() -> None:
    service = EnrolmentRig()
    service.make_token(NEW_SECRET, uses=1)
    second = service.another(FakeCluster(service.machine, "n2"), "id-n2")
    requests = [
        EnrolRequest(node_id=NodeId(name), secret=NEW_SECRET, request_pem=NODE_REQUEST)
        for name in ("a", "b")
    ]

    async def both() -> tuple[EnrolGrant | EnrolRefusal, ...]:
        return await asyncio.gather(
            service.service.enrol(HOST, requests[0]), second.enrol(HOST, requests[1])
        )

    answers = asyncio.run(both())
    assert [type(answer) for answer in answers] == [EnrolGrant, EnrolRefusal]
    assert isinstance(answers[1], EnrolRefusal)
    assert "used by another node" in answers[1].message and answers[1].is_final
    # The admitted node did not receive the response, so it sends the request to another node.
    assert isinstance(asyncio.run(second.enrol(HOST, requests[0])), EnrolGrant)
    assert len(service.cluster.proposed) == 1
    assert service.machine.published[-1].actor == "node:id-n1"


def test_rejected_enrolment_does_not_use_up_the_token() -> None:
    service = EnrolmentRig()
    service.make_token(NEW_SECRET, uses=1)
    assert service.refusal(secret=NEW_SECRET, node_id=NodeId("id-n2")) is RefusalCode.TAKEN
    assert service.refusal(secret=NEW_SECRET, node_id="a/b") is RefusalCode.INVALID
    assert isinstance(service.ask(secret=NEW_SECRET), EnrolGrant)


def test_expired_token_is_reported_as_expired_and_not_counted_as_a_guess() -> None:
    service = EnrolmentRig()
    service.make_token(NEW_SECRET, lifetime_ms=1000)
    service.machine.now_ms += 1000
    for _ in range(2 * WRONG_MAX):
        answer = service.ask(secret=NEW_SECRET)
        assert isinstance(answer, EnrolRefusal) and answer.code is RefusalCode.WRONG_SECRET
        assert "expired" in answer.message
    assert isinstance(service.ask(), EnrolGrant)


def test_lagging_node_checks_with_the_leader_before_rejecting_a_token() -> None:
    service = EnrolmentRig()
    for number in range(2 * WRONG_MAX):
        service.cluster.behind = service.machine.state
        secret = bytes([number]) * 16
        service.make_token(secret, uses=1)
        answer = service.ask(secret=secret, node_id=NodeId(f"n-{number}"))
        # The request does not count as a wrong guess at the secret.
        assert isinstance(answer, EnrolGrant)
    # A token that was removed in the meantime is rejected too.
    service.make_token(NEW_SECRET)
    service.cluster.behind = service.machine.state
    service.machine.do(c.RemoveJoinToken(join_token_id(secret_hash(NEW_SECRET))))
    answer = service.ask(secret=NEW_SECRET)
    assert isinstance(answer, EnrolRefusal) and "removed" in answer.message


@pytest.mark.parametrize("failure", [Unavailable("no leader"), OutcomeUnknown("no leader")])
def test_enrolment_without_a_leader_fails_with_a_retryable_error(
    failure: Unavailable | OutcomeUnknown,
) -> None:
    service = EnrolmentRig()
    service.make_token(NEW_SECRET, uses=1)
    service.cluster.injected_error = failure
    answer = service.ask(secret=NEW_SECRET)
    assert isinstance(answer, EnrolRefusal) and not answer.is_final
    assert "no leader" in answer.message
    service.cluster.injected_error = None
    assert isinstance(service.ask(secret=NEW_SECRET), EnrolGrant)


def test_wrong_secret_counts_towards_rate_limit_even_without_a_leader() -> None:
    service = EnrolmentRig()
    service.cluster.injected_error = Unavailable("no leader")
    for _ in range(WRONG_MAX):
        assert service.refusal(secret=b"x" * 16) is RefusalCode.NOT_READY
    assert service.refusal(secret=b"x" * 16) is RefusalCode.LIMITED


def test_insecure_mode_enrols_nodes_without_a_token() -> None:
    service = EnrolmentRig()
    service.service = EnrolmentService(
        state=service.state,
        keyring=service.keyring,
        certificates=CERTIFICATES,
        open_envelope=open_envelope,
        clock=service.clock,
        admission=None,
    )
    assert isinstance(service.ask(secret=b""), EnrolGrant)
    assert service.cluster.proposed == []


# Behaviour of the joining node


Answer = Callable[[EnrolRequest], Awaitable[EnrolGrant | EnrolRefusal]]


class FakeJoin:
    """A fake ports.trust.JoinRemote. `notified` lists the addresses that received the secret."""

    def __init__(self) -> None:
        self.cas: dict[str, Callable[[], str]] = {}
        self.desks: dict[str, Answer] = {}
        self.notified: list[str] = []

    async def ca(self, address: str) -> str:
        if address not in self.cas:
            raise Unavailable(f"cannot reach {address}")
        return self.cas[address]()

    async def enrol(
        self, address: str, ca_pem: str, request: EnrolRequest
    ) -> EnrolGrant | EnrolRefusal:
        self.notified.append(address)
        return await self.desks[address](request)


class Joiner:
    def __init__(self, service: EnrolmentRig) -> None:
        self.cluster = service
        self.disk = FakeDisk()
        self.keyring = Keyring(self.disk)
        self.remote = FakeJoin()
        self.obstacles: list[str] = []
        self.enrolment = Enrolment(
            disk=self.disk,
            keyring=self.keyring,
            remote=self.remote,
            certificates=CERTIFICATES,
            on_obstacle=self.obstacles.append,
        )

    def at(self, address: str) -> None:
        """Serve the real enrolment service at `address`."""
        self.remote.cas[address] = self.cluster.service.ca
        self.remote.desks[address] = lambda request: self.cluster.service.enrol(HOST, request)

    def run(self, *addresses: str) -> EnrolRefusal | None:
        return run_virtual(self.enrolment.run(addresses, self.cluster.token, NODE, ["10.0.0.2"]))


def test_joining_node_stores_its_keys_certificate_and_ca() -> None:
    joiner = Joiner(EnrolmentRig())
    joiner.at("one")
    assert CERTIFICATE not in joiner.disk.files
    assert joiner.run("nowhere", "one") is None
    assert joiner.enrolment.is_done(joiner.cluster.token)
    assert joiner.enrolment.is_done(None)
    assert not joiner.enrolment.is_done(EnrolmentRig().token)  # a token of another cluster
    assert joiner.obstacles == ["joining: cannot reach nowhere"]
    assert Keyring(joiner.disk).known == KEYS
    files = {name: joiner.disk.files[name].decode() for name in (CA, CERTIFICATE, KEY)}
    CERTIFICATES.verify_issued(files[CERTIFICATE], files[CA], files[KEY])


def test_join_secret_is_not_sent_to_a_server_with_another_ca() -> None:
    joiner, other = Joiner(EnrolmentRig()), EnrolmentRig()
    joiner.remote.cas["impostor"] = other.service.ca
    joiner.remote.cas["liar"] = lambda: "no certificate"
    joiner.at("one")
    assert joiner.run("impostor", "liar", "one") is None
    assert joiner.remote.notified == ["one"]
    assert "the token was not sent" in joiner.obstacles[0]
    assert "invalid certificate" in joiner.obstacles[1]


def test_joining_stops_when_the_token_is_wrong() -> None:
    joiner = Joiner(EnrolmentRig())
    joiner.at("one")
    joiner.cluster.machine.do(c.CreateJoinToken(secret_hash(NEW_SECRET), ends_others=True))
    refusal = joiner.run("one")
    assert isinstance(refusal, EnrolRefusal)
    assert refusal.code is RefusalCode.WRONG_SECRET
    assert not joiner.enrolment.is_done(None)
    assert joiner.keyring.now is None


def test_joining_retries_after_temporary_rejections() -> None:
    joiner = Joiner(EnrolmentRig())
    joiner.at("one")
    answers = [EnrolRefusal(code, "later") for code in (RefusalCode.LIMITED, RefusalCode.NOT_READY)]
    real = joiner.remote.desks["one"]

    async def service(request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        return answers.pop() if answers else await real(request)

    joiner.remote.desks["one"] = service
    assert joiner.run("one") is None
    assert joiner.remote.notified == ["one"] * 3


def test_joining_node_discards_certificate_for_another_node_or_key() -> None:
    joiner = Joiner(EnrolmentRig())
    joiner.at("one")
    real = joiner.remote.desks["one"]
    others: list[dict[str, Any]] = [
        {"node_id": NodeId("somebody-else")},
        {"request_pem": NODE_REQUEST},
    ]

    async def service(request: EnrolRequest) -> EnrolGrant | EnrolRefusal:
        return await real(msgspec.structs.replace(request, **others.pop()) if others else request)

    joiner.remote.desks["one"] = service
    assert joiner.run("one") is None
    assert joiner.remote.notified == ["one"] * 3
    assert read_node_certificate(joiner.disk.files[CERTIFICATE].decode()).node_id == NODE


def test_interrupted_join_reuses_the_existing_private_key() -> None:
    joiner = Joiner(EnrolmentRig())
    joiner.at("one")
    joiner.disk.files[KEY] = NODE_KEY.encode()
    assert joiner.run("one") is None
    assert joiner.disk.files[KEY] == NODE_KEY.encode()


def test_repr_of_enrolment_messages_does_not_reveal_secrets() -> None:
    request = EnrolRequest(node_id=NODE, secret=b"sssss", request_pem="")
    assert "sssss" not in repr(request)
    assert "sssss" not in repr(msgspec.structs.replace(request))
    assert "cccc" not in repr(EnrolGrant(certificate_pem="", keys=KEYS))


def test_parsing_an_invalid_certificate_raises_a_bad_packet_error() -> None:
    with pytest.raises(BadPacket):
        CERTIFICATES.node_of("x")
    with pytest.raises(BadPacket):
        CERTIFICATES.fingerprint("x")
