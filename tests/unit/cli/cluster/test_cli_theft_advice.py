"""Tests for the advice shown after a key theft.

The advice must distinguish certificates managed by Cube from certificates uploaded by users.
"""

from cube.cli.commands.theft_advice import next_steps
from cube.model.views.theft import ExposedView


def test_advice_shown_after_a_key_is_stolen_lists_the_certificates_to_replace() -> None:
    exposed = ExposedView(
        ordered_certificates=("cert/a.example",), uploaded_certificates=("cert/b.example",)
    )
    text = "\n".join(next_steps(exposed))
    assert "these certificates: cert/a.example\n" in text
    assert "that you uploaded:\n  cert/b.example\n" in text
    assert "cube events --topic audit" in text


def test_advice_warns_that_a_copied_node_key_stays_valid() -> None:
    text = "\n".join(next_steps(ExposedView()))
    assert "node.key" in text and "cube node rm --compromised" in text
