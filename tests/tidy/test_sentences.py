"""Tests for scripts/tools/sentences, which finds code that depends on a message's wording."""

import runpy
from pathlib import Path

import pytest

TOOL = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "tools" / "sentences"))


def is_reported(path: str, source: str) -> bool:
    sources = {"model/words.py": 'NO_HTTPS = "it speaks HTTP"', path: source}
    return bool(list(TOOL["matches"](sources)))


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("a.py", "rejection.message.endswith(suffix)"),
        ("a.py", "node.status_reason.startswith(prefix)"),
        ("a.py", "failed.message.removesuffix(version_is_back(2))"),
        ("a.py", 'error.problem.replace("_ms", "")'),
        ("a.py", 'text.partition("; ")'),
        ("a.py", 'text.partition(" failed: ")'),
        ("a.py", 'text.removesuffix(f"; rolled back to v{version}")'),
        ("a.py", "failure.message in other.message"),
        ("a.py", '"full" in str(error).lower()'),
        ("a.py", 'task.message in ("", "stopped")'),
        ("a.py", 'data["message"] == "stopped"'),
        ("a.py", 'BRAKED = "looks down"\nreason == BRAKED'),
        ("a.py", "from cube.model.words import NO_HTTPS\nfound == NO_HTTPS"),
        ("a.py", "from cube.model.words import NO_HTTPS\n{NO_HTTPS: 1}"),
        ("a.py", "COMMANDS.get(problem.hint)"),
        ("a.py", 'match text:\n case "not ready": pass'),
        ("a.py", "re.search(pattern, message)"),
        ("a.py", 'SUFFIX.sub("", message)'),
        ("a.py", 're.compile("gave up")'),
        ("a.py", r'TABLE = [(r"superseded by version (\d+)", "replaced")]'),
        ("a.js", "task.message.startsWith(prefix)"),
        ("a.js", 'task.message === "stopped"'),
        ("a.js", "PATTERN.test(task.message)"),
        ("a.js", 'text.includes("gave up")'),
    ],
)
def test_code_that_depends_on_wording_is_reported(path: str, source: str) -> None:
    assert is_reported(path, source)


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("a.py", 'problem.code == "not_found"'),
        ("a.py", "node.status_reason == NodeReason.BRAKED"),
        ("a.py", "message != last_message"),
        ("a.py", 'message == ""'),
        ("a.py", 'hint.split("\\n")'),
        ("a.py", 'name.partition("/")'),
        ("a.py", 'msgspec.structs.replace(cause, message="gave up")'),
        ("a.js", 'event.kind.endsWith("_failed")'),
    ],
)
def test_code_that_works_with_any_wording_is_accepted(path: str, source: str) -> None:
    assert not is_reported(path, source)
