"""Tests for the text formats of tokens and of the node identities in certificates."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model.ids import ClusterId, NodeId
from cube.model.security.trust import (
    ApiToken,
    CertificateIdentity,
    JoinToken,
    NodeKeys,
    NodeRole,
    format_api_token,
    format_join_token,
    key_id,
    node_uri,
    parse_api_token,
    parse_join_token,
    parse_node_uri,
    secret_hash,
    secret_matches,
)

HEX = "0123456789abcdef" * 4


@given(st.binary(min_size=32, max_size=32), st.binary(min_size=16, max_size=16))
def test_join_token_round_trips_through_text(fingerprint: bytes, secret: bytes) -> None:
    token = JoinToken(fingerprint.hex(), secret)
    text = format_join_token(token)
    assert parse_join_token(f" {text}\n") == token
    assert secret.hex() not in repr(token)


@given(st.binary(min_size=4, max_size=4), st.binary(min_size=32, max_size=32))
def test_api_token_round_trips_through_text(id_: bytes, secret: bytes) -> None:
    token = ApiToken(id_.hex(), secret)
    assert parse_api_token(format_api_token(token)) == token
    assert secret.hex() not in repr(token)


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("", "begins with CUBE-1-"),
        ("SWMTKN-1-abc", "begins with CUBE-1-"),
        (f"CUBE-2-{HEX}-{HEX[:32]}", "another version"),
        (f"CUBE-1-{HEX}-{HEX[:31]}", "103 characters, not 104"),
        (f"CUBE-1-{HEX}", "characters"),
        (f"CUBE-1-{HEX.upper()}-{HEX[:32]}", "only 0-9, a-f"),
        (f"CUBE-1-{HEX}-{HEX[:31]}é", "only 0-9, a-f"),
        (f"cube_{HEX[:8]}_{HEX}", "API token"),
    ],
)
def test_join_token_parse_error_explains_the_problem_without_revealing_the_token(
    text: str, word: str
) -> None:
    with pytest.raises(ValueError, match=word) as found:
        parse_join_token(text)
    assert HEX[:16] not in str(found.value)


@pytest.mark.parametrize(
    "text", ["", "cube_", f"cube_{HEX[:8]}_{HEX[:63]}", f"CUBE_{HEX[:8]}_{HEX}"]
)
def test_malformed_api_token_is_rejected_without_echoing_it(text: str) -> None:
    with pytest.raises(ValueError, match="an API token has the form") as found:
        parse_api_token(text)
    assert HEX[:16] not in str(found.value)


@given(st.text(max_size=200))
def test_parsing_arbitrary_text_as_token_or_node_uri_raises_value_error(text: str) -> None:
    for parse in (parse_join_token, parse_api_token, parse_node_uri):
        with pytest.raises(ValueError):
            parse(text)


def test_secret_matches_only_its_own_hash() -> None:
    assert secret_matches(b"secret", secret_hash(b"secret"))
    assert not secret_matches(b"Secret", secret_hash(b"secret"))
    assert not secret_matches(b"", b"")
    assert not secret_matches(b"secret", b"")


def test_node_identity_round_trips_through_its_uri() -> None:
    identity = CertificateIdentity(ClusterId("c-1"), NodeRole.NODE, NodeId("n-1"))
    assert node_uri(identity) == "cube://c-1/node/n-1"
    assert parse_node_uri(node_uri(identity)) == identity


@pytest.mark.parametrize(
    "text",
    [
        "cube://c/king/n",
        "cube://c/node/",
        "cube://c/node/a/b",
        "http://c/node/n",
        "cube://c/node/é",
    ],
)
def test_malformed_node_uri_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        parse_node_uri(text)


def test_node_keys_are_validated_and_hidden_from_repr() -> None:
    keys = NodeKeys(cluster_key=b"c" * 32, gossip_keys=(b"g" * 32,))
    assert "ccc" not in repr(keys)
    assert "ggg" not in repr(keys)
    for wrong in ((), (b"short",), (b"g" * 32,) * 5):
        with pytest.raises(ValueError):
            NodeKeys(cluster_key=b"c" * 32, gossip_keys=wrong)
    with pytest.raises(ValueError):
        NodeKeys(cluster_key=b"", gossip_keys=(b"g" * 32,))
    assert len(key_id(b"g" * 32)) == 8
