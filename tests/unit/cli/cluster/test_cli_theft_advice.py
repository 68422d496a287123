"""Tests for the advice shown after a key theft.

The advice must distinguish certificates managed by Cube from certificates uploaded by users.
"""

from __future__ import annotations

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


def test_advice_shown_after_a_key_is_stolen_lists_the_certificates_to_replace() -> None:
    secrets = [secret("cert/a.example", "cube"), secret("cert/b.example", "token:0000000c")]
    text = "\n".join(next_steps(secrets))
    assert "these certificates: cert/a.example\n" in text
    assert "that you uploaded:\n  cert/b.example\n" in text
    assert "cube events --topic audit" in text


def test_advice_warns_that_a_copied_node_key_stays_valid() -> None:
    text = "\n".join(next_steps([]))
    assert "node.key" in text and "cube node rm --compromised" in text
