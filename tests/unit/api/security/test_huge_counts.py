"""Tests that a job with a huge count does not make the API list all of its empty slots."""

import itertools
from typing import Any

import pytest

from cube.api import slots
from cube.model.ids import task_name
from tests.fakes.served import served
from tests.support.builders import job_spec

Json = Any


@pytest.mark.parametrize("kind", ["service", "batch"])
@pytest.mark.parametrize(
    "path",
    [
        "/v1/jobs",
        "/v1/jobs/shop",
        "/v1/tasks?limit=10",
        "/v1/tasks?state=running",
        "/v1/tasks?group=other",
        "/v1/tasks/shop.web.99999",
        "/tasks",
        "/metrics",
    ],
)
async def test_request_does_not_list_the_empty_slots_of_a_huge_job(
    kind: str, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = itertools.count()

    def counted(job: str, group: str, slot: int) -> str:
        next(named)
        return task_name(job, group, slot)

    monkeypatch.setattr(slots, "task_name", counted)
    async with served() as api:
        api.world.submit(job_spec("shop", kind, web={"count": 100_000}))
        async with api.client.get(path) as response:
            assert response.status == 200
    assert next(named) < 1_000


async def test_pages_list_tasks_and_empty_slots_once_and_in_order() -> None:
    async with served() as api:
        api.world.submit(job_spec("shop", "batch", web={"count": 7}, db={"count": 2}))
        api.world.assign("shop", "web", [1, 4, 5])
        names: list[str] = []
        cursor = ""
        for _ in range(5):
            page: Json = await api.get(f"/v1/tasks?limit=2{cursor}")
            names += [item["name"] for item in page["items"]]
            cursor = f"&cursor={page['next']}"
        assert names == ["shop.db.0", "shop.db.1", *(f"shop.web.{slot}" for slot in range(7))]
        job: Json = await api.get("/v1/jobs/shop")
        assert (job["groups"]["web"]["count"], job["groups"]["web"]["pending"]) == (7, 7)
