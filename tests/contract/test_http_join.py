"""Tests for ports.trust.JoinRemote over real TLS, including which servers get the join secret."""

import contextlib
from pathlib import Path

import msgspec
import pytest
from aiohttp import web

from cube.model.errors import BadPacket, Unavailable
from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import JoinToken, NodeKeys
from cube.ports.trust import EnrolGrant, EnrolRefusal, EnrolRequest, RefusalCode
from cube.trust.adapters.authority import X509Certificates, make_request
from cube.trust.adapters.http_join import RESPONSE_BYTES_MAX, HttpJoin
from cube.trust.adapters.tls import NodeTls
from cube.trust.joining.certificates import CERTIFICATE, Enrolment
from cube.trust.joining.keyring import Keyring
from tests.fakes.disk import FakeDisk
from tests.support.cluster.http_join import responding_with, served
from tests.support.trust.enrolment import EnrolmentRig
from tests.support.trust.node_tls import CLUSTER, Authority

KEYS = NodeKeys(cluster_key=b"c" * 32, gossip_keys=(b"g" * 32,))
GRANT = EnrolGrant(certificate_pem="pem", keys=KEYS)
REFUSAL = EnrolRefusal(RefusalCode.WRONG_SECRET, "no")
REQUEST = EnrolRequest(node_id=NodeId("n"), secret=b"s" * 16, request_pem="csr")


@pytest.fixture
def node(tmp_path: Path) -> tuple[Authority, NodeTls]:
    ca = Authority()
    return ca, NodeTls(ca.node(tmp_path / "a", "a"), CLUSTER)


async def test_join_client_returns_approval_or_rejection_sent_by_server(
    node: tuple[Authority, NodeTls],
) -> None:
    ca, tls = node
    received: list[EnrolRequest] = []

    async def enrol(request: web.Request) -> web.StreamResponse:
        received.append(msgspec.json.decode(await request.read(), type=EnrolRequest))
        answer, status = (GRANT, 200) if len(received) == 1 else (REFUSAL, 403)
        return web.Response(body=msgspec.json.encode(answer), status=status)

    async with served(tls.api_server, responding_with(ca.pem), enrol) as address:
        assert await HttpJoin().ca(address) == ca.pem
        assert await HttpJoin().enrol(address, ca.pem, REQUEST) == GRANT
        assert await HttpJoin().enrol(address, ca.pem, REQUEST) == REFUSAL
    assert received == [REQUEST, REQUEST]


async def test_join_secret_is_not_sent_to_impostor_that_relays_real_ca_certificate(
    node: tuple[Authority, NodeTls], tmp_path: Path
) -> None:
    """A man in the middle can relay the real CA certificate, but has no certificate signed by it."""
    ca, _ = node
    impostor = NodeTls(Authority().node(tmp_path / "i", "a"), CLUSTER)
    received: list[bytes] = []

    async def enrol(request: web.Request) -> web.StreamResponse:
        received.append(await request.read())
        return web.Response(body=msgspec.json.encode(GRANT))

    for context in (impostor.api_server, None):  # A context of None starts a server without TLS.
        async with served(context, responding_with(ca.pem), enrol) as address:
            with pytest.raises(Unavailable):
                await HttpJoin().enrol(address, ca.pem, REQUEST)
    assert received == []


@pytest.mark.parametrize(
    ("body", "status"),
    [
        (b"", 200), (b"{}", 200), (b"\xff\xfe", 200), (b"[" * 50_000, 200), (b"", 403), (b"{}", 403),
        (b"x" * (RESPONSE_BYTES_MAX + 1), 200), (msgspec.json.encode(GRANT), 302), (b"", 500),
        (b'{"certificate_pem": "", "keys": {"cluster_key": "c2VjcmV0", "gossip_keys": []}}', 200),
    ],
)  # fmt: skip
async def test_unexpected_enrolment_response_is_a_transient_error(
    node: tuple[Authority, NodeTls], body: bytes, status: int
) -> None:
    ca, tls = node
    async with served(
        tls.api_server, responding_with(body, status), responding_with(body, status)
    ) as address:
        with pytest.raises(Unavailable) as found:
            await HttpJoin().enrol(address, ca.pem, REQUEST)
        assert "c2Vjc" not in str(found.value)
        if status == 200 and len(body) <= RESPONSE_BYTES_MAX:
            with contextlib.suppress(BadPacket):
                await HttpJoin().ca(address)
        else:
            with pytest.raises(Unavailable):
                await HttpJoin().ca(address)


@pytest.mark.parametrize("address", ["127.0.0.1:1", "nonsense", "", "127.0.0.1:99999"])
async def test_fetching_ca_from_unreachable_address_raises_unavailable(address: str) -> None:
    with pytest.raises(Unavailable):
        await HttpJoin().ca(address)


async def test_node_joins_with_valid_token_but_not_with_wrong_secret(tmp_path: Path) -> None:
    rig = EnrolmentRig()
    authority = Authority("cluster")
    authority.pem = rig.ca
    authority.key = rig.ca_key
    tls = NodeTls(authority.node(tmp_path / "a", "a"), ClusterId("cluster"))

    async def enrol(request: web.Request) -> web.StreamResponse:
        enrol_request = msgspec.json.decode(await request.read(), type=EnrolRequest)
        answer = await rig.service.enrol(request.remote or "", enrol_request)
        status = 403 if isinstance(answer, EnrolRefusal) else 200
        return web.Response(body=msgspec.json.encode(answer), status=status)

    disk = FakeDisk()
    enrolment = Enrolment(
        disk=disk,
        keyring=Keyring(disk),
        remote=HttpJoin(),
        certificates=X509Certificates(),
        on_obstacle=lambda _: None,
    )
    async with served(tls.api_server, responding_with(rig.ca), enrol) as address:
        wrong = JoinToken(rig.token.fingerprint, b"x" * 16)
        refusal = await enrolment.run([address], wrong, NodeId("n3"), ["127.0.0.1"])
        assert refusal is not None and refusal.code is RefusalCode.WRONG_SECRET
        assert await enrolment.run([address], rig.token, NodeId("n3"), ["127.0.0.1"]) is None
    for name, data in disk.files.items():
        (tmp_path / "a" / name).write_bytes(data)
    joined = NodeTls(tmp_path / "a", ClusterId("cluster"))
    assert joined.client is not None
    assert b"BEGIN CERTIFICATE" in disk.files[CERTIFICATE]
    assert make_request(disk.files["node.key"].decode()).startswith("-----BEGIN CERT")
