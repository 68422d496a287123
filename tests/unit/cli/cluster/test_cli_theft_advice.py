"""Tests for the advice shown after a key theft.

The advice must distinguish certificates managed by Cube from certificates uploaded by users.
"""

from __future__ import annotations

import pytest

from cube.cli.commands.theft_advice import next_steps
from cube.model.views.stored import StoredVersionView, StoredView


def secret(name: str, actor: str) -> StoredView:
    return StoredView(
        name=name,
        version=1,
        size=1,
        created_at=None,
        modified_at=None,
        used_by=(),
        versions=(StoredVersionView(1, 1, None, actor),),
    )


@pytest.mark.parametrize("replaces", [True, False])
def test_advice_shown_after_a_key_is_stolen_lists_the_certificates_to_replace(
    replaces: bool,
) -> None:
    secrets = [secret("cert/a.example", "cube"), secret("cert/b.example", "token:0000000c")]
    text = "\n".join(next_steps(secrets, replaces_certificates=replaces))
    assert "these certificates: cert/a.example\n" in text
    assert "that you uploaded:\n  cert/b.example\n" in text
    assert ("cube secret rm acme/account" in text) is not replaces
    assert "cube events --topic audit" in text


def test_advice_warns_that_a_copied_node_key_stays_valid() -> None:
    text = "\n".join(next_steps([], replaces_certificates=True))
    assert "node.key" in text and "cube node rm --compromised" in text
