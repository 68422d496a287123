"""Tests for the dashboard's pure JavaScript modules, run in a browser."""

from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Page

from cube.model.diagnostics.event_text import describe_event
from cube.model.storage.copy_names import COPY_PREFIX
from tests.dashboard.browser import launch_browser
from tests.fakes.served import served
from tests.support.builders import World
from tests.support.cluster.event_text import recorded_events

pytestmark = [pytest.mark.root]


async def _call(page: Page, module: str, function: str, *arguments: object) -> Any:
    """Call a function of a dashboard module once per argument list and return the results."""
    code = """async ([module, name, list]) => {
        const app = document.querySelector('script[type=module]').src;
        const found = await import(app.replace('app.js', module));
        return list.map((one) => found[name](...one));
    }"""
    return await page.evaluate(code, [module, function, list(arguments)])


DIFFS = [
    ({"a": 1}, {"a": 1}, []),
    ({"groups": {"web": {"count": 1}}}, {"groups": {"web": {"count": 3}}}, ["web.count: 1 → 3"]),
    ({"env": {}}, {"env": {"A": "b"}}, ["env.A:  → b"]),
    ({"memory": 1 << 28}, {"memory": 3 << 27}, ["memory: 256 MiB → 384 MiB"]),
    ({"env": {"P": "x"}}, {"env": {"P": {"secret": "db"}}}, ["env.P: x → secret db"]),
    ({"command": ["a"]}, {"command": ["a", "b"]}, ['command: ["a"] → ["a","b"]']),
]
TEXTS = [
    ("plain", [("plain", "")]),
    ("\x1b[31mred\x1b[0m rest", [("red", "ansi-red"), (" rest", "")]),
    ("\x1b[1;32mok", [("ok", "ansi-green ansi-bold")]),
    ("a\x1b[2Kb\x07c", [("a", ""), ("b", ""), ("c", "")]),
    ("\x1b[38;5;1mx", [("x", "")]),
    # The number of HTML elements created for one line is limited.
    ("\x1b[31mx\x1b[0my" * 1000, [("x", "ansi-red"), ("y", "")] * 25 + [("xy" * 975, "")]),
]
LEADERLESS = {"problems": [{"cause": {"code": "no_quorum", "detail": "not responding: n2, n3"}}]}


async def test_dashboard_formats_events_and_diffs_and_ansi_text_and_warnings(
    tmp_path: Path,
) -> None:
    events = [event | {"text": describe_event(event)[0]} for event in recorded_events()]
    assert len(events) > 40
    async with launch_browser(tmp_path) as browser, served(World()) as api:
        assert api.server.port is not None
        await browser.reach(api.server.port)
        page = await browser.open(f"http://{api.address}/ui/")

        sentences = await _call(
            page, "lib/eventtext.js", "sentence", *([event] for event in events)
        )
        for event, sentence in zip(events, sentences, strict=True):
            text = sentence["text"].replace(
                event.get("name", ""), ""
            )  # a name may have underscores
            assert "undefined" not in text and "_" not in text, (event, text)
            assert "undefined" not in sentence.get("to", ""), event

        submitted = {"topic": "job", "kind": "submitted"}
        jobs = ([submitted | {"job": job}] for job in ("shop", f"{COPY_PREFIX}0123abcd"))
        assert await _call(page, "lib/eventtext.js", "isNews", *jobs) == [True, False]

        diffs = await _call(page, "lib/diff.js", "diff", *([old, new] for old, new, _ in DIFFS))
        for found, (_, _, wanted) in zip(diffs, DIFFS, strict=True):
            rows = [f"{row['path']}: {row['before'] or ''} → {row['after'] or ''}" for row in found]
            assert rows == wanted

        pieces = await _call(page, "lib/ansi.js", "pieces", *([text] for text, _ in TEXTS))
        for found, (_, wanted_pieces) in zip(pieces, TEXTS, strict=True):
            assert [(piece["text"], piece["look"]) for piece in found] == wanted_pieces

        shown = {"status": {"quorum": True}, "jobs": [{}], "found": [], "isLive": True}
        short = [{"name": "shop", "state": "down, deploying"}]
        overviews = ([shown | {"short": projects}] for projects in ([], short))
        headlines = await _call(page, "lib/attention.js", "headline", *overviews)
        assert headlines == ["All is well.", "shop is down, deploying."]

        [[leaderless]] = await _call(page, "lib/attention.js", "attention", [LEADERLESS])
        assert (leaderless["look"], leaderless["detail"]) == ("bad", "not responding: n2, n3")
