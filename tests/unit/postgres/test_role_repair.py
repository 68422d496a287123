"""Tests for when the agent repairs the standby's role."""

from unittest.mock import AsyncMock, Mock

import pytest

from cube.postgres.adapters.primary import Psql, PsqlPrimary, scram_verifier

GOOD = scram_verifier("secret")
MISSING = ""


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        pytest.param([MISSING, GOOD], [0], id="new server"),
        pytest.param([GOOD, MISSING, GOOD], [], id="dump has dropped it"),
        pytest.param([GOOD, "changed", GOOD], [], id="dump has only created it"),
        pytest.param([GOOD, MISSING, "changed", GOOD], [], id="slow dump"),
        pytest.param([GOOD, "other", "other", GOOD], [2], id="other password"),
        pytest.param([GOOD, *[MISSING] * 4], [2, 4], id="dropped twice"),
    ],
)
async def test_role_is_not_repaired_while_a_dump_may_be_restoring_it(
    answers: list[str], expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    run = AsyncMock()
    monkeypatch.setattr(Psql, "open", AsyncMock(return_value=Mock(run=run)))
    primary = PsqlPrimary(AsyncMock(), "/data")
    await primary.open()
    repaired = []
    for number, answer in enumerate(answers):
        run.reset_mock()
        run.return_value = answer.encode()
        await primary.prepare("secret")
        if any("alter role" in call.args[0] for call in run.call_args_list):
            repaired.append(number)
    assert repaired == expected
