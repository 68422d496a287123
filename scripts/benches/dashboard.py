"""Benchmark the dashboard in Debian's Chromium.

By default, the dashboard shows 200 nodes with 5,000 tasks and ten events per second.
`first_paint_ms` is the time until anything is visible, and `map_ms` is the time until all nodes are
visible. Both are measured from the page request, with an empty cache. `long_tasks_ms` lists every
period in which the browser's main thread was blocked for 50 ms or more.
"""

import argparse
import asyncio
import random
import statistics
import tempfile
from pathlib import Path
from typing import Any

from cube.api.call import ApiSettings
from tests.dashboard import sample
from tests.dashboard.browser import DashboardBrowser, launch_browser
from tests.fakes.served import Served, served

LONG_TASK_OBSERVER = """
window.longTasks = [];
new PerformanceObserver((found) =>
  longTasks.push(...found.getEntries().map((one) => Math.round(one.duration))))
  .observe({ type: "longtask", buffered: true });
"""
METRICS_SCRIPT = """() => ({
  first_paint_ms: Math.round(performance.getEntriesByName("first-contentful-paint")[0].startTime),
  kilobytes: Math.round(performance.getEntriesByType("resource").filter((one) => one.name.includes("/ui/"))
    .reduce((sum, one) => sum + one.encodedBodySize, 0) / 1000),
  long_tasks_ms: longTasks,
})"""


async def _generate_events(api: Served, world: sample.Sample, events: int) -> None:
    rng = random.Random(1)
    while True:
        await asyncio.sleep(1 / events)
        world.now_ms += round(1000 / events)
        api.clock.wall_ms = world.now_ms
        sample.flap_health(world, rng, 1)


async def _load_page(
    browser: DashboardBrowser, url: str, nodes: int, seconds: float
) -> dict[str, Any]:
    context = await browser.browser.new_context(viewport={"width": 1440, "height": 900})
    await context.add_init_script(LONG_TASK_OBSERVER)
    page = await context.new_page()
    await page.goto(url)
    await page.locator(".card").nth(nodes - 1).wait_for()
    shown_ms = await page.evaluate("Math.round(performance.now())")
    await page.wait_for_timeout(seconds * 1000)
    found: dict[str, Any] = await page.evaluate(METRICS_SCRIPT)
    await context.close()
    return {"map_ms": shown_ms, **found}


async def _measure(options: argparse.Namespace) -> dict[str, Any]:
    world = sample.large(options.nodes, options.tasks)
    leader = next(iter(world.state.node_names))
    with tempfile.TemporaryDirectory() as folder:
        async with (
            launch_browser(Path(folder)) as browser,
            served(world, leader, ApiSettings(), cluster_type=sample.ExplainingCluster) as api,
        ):
            api.cluster.leader = leader
            assert api.server.port is not None
            await browser.reach(api.server.port)
            generator = asyncio.create_task(_generate_events(api, world, options.events))
            runs = [
                await _load_page(
                    browser, f"http://{api.address}/ui/", options.nodes, options.seconds
                )
                for _ in range(options.runs)
            ]
            generator.cancel()
    return {
        "nodes": options.nodes, "tasks": options.tasks, "events_per_s": options.events,
        "seconds": options.seconds,
        "median": {
            key: statistics.median(run[key] for run in runs)
            for key in ("first_paint_ms", "map_ms", "kilobytes")
        },
        "longest_task_ms": max([0, *(duration_ms for run in runs for duration_ms in run["long_tasks_ms"])]),
        "runs": runs,
    }  # fmt: skip


def main(args: list[str]) -> dict[str, Any]:
    parser = argparse.ArgumentParser(prog="scripts/bench dashboard", description=__doc__)
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--tasks", type=int, default=5000)
    parser.add_argument("--events", type=int, default=10, help="a second")
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--runs", type=int, default=3)
    return asyncio.run(_measure(parser.parse_args(args)))
