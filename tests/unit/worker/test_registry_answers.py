"""Tests for the lookups that tell whether a node could pull an image."""

import asyncio

import pytest

from cube.model.diagnostics.forecast import ExternalImage
from cube.model.errors import DriverFailed
from cube.worker.registry_answers import RegistryAnswers
from tests.support.virtual_time import VirtualClock, run_virtual

DIGEST = f"sha256:{64 * 'a'}"
NAME = "registry.test/shop:1"
SHOP = ExternalImage(f"{NAME}@{DIGEST}", "login")


class Registry:
    """A registry that has SHOP, and accepts the password "right"."""

    def __init__(self) -> None:
        self.has = {SHOP.reference, NAME}
        self.password = "right"
        self.is_silent = False
        self.lookups = 0
        self.answers = RegistryAnswers(self.look_up, lambda _: self.password, VirtualClock())

    async def look_up(self, image: ExternalImage) -> None:
        self.lookups += 1
        if self.is_silent:
            await asyncio.sleep(10)
            raise DriverFailed("pull_failed", "timed out", transient=True)
        if image.reference not in self.has or self.password != "right":
            raise DriverFailed("image_missing", "denied", transient=False)

    async def offers(self, image: ExternalImage = SHOP, *, is_fresh: bool = False) -> bool:
        return not await self.answers.unavailable([image], is_fresh=is_fresh)


@pytest.mark.parametrize(
    ("changes", "is_offered"),
    [
        ({}, True),
        ({"has": {NAME}}, False),
        ({"has": {SHOP.reference}}, True),
        ({"has": set()}, False),
        ({"password": "expired"}, False),
        ({"is_silent": True}, False),
    ],
)
def test_fresh_answer_replaces_an_earlier_success(
    changes: dict[str, object], is_offered: bool
) -> None:
    async def main() -> None:
        registry = Registry()
        assert await registry.offers()
        vars(registry).update(changes)
        assert await registry.offers(is_fresh=True) == is_offered

    run_virtual(main())


def test_answer_is_reused_until_it_is_old_or_the_login_changes() -> None:
    async def main() -> None:
        registry = Registry()
        assert (await registry.offers(), await registry.offers(), registry.lookups) == (
            True,
            True,
            1,
        )
        registry.password = "wrong"
        assert not await registry.offers()
        registry.password = "right"
        registry.has = set()
        await asyncio.sleep(3600)
        assert not await registry.offers()

    run_virtual(main())


@pytest.mark.parametrize(("image", "is_trusted"), [(SHOP, True), (ExternalImage(NAME), False)])
def test_slow_lookup_goes_on_after_its_caller_has_stopped_waiting(
    image: ExternalImage, is_trusted: bool
) -> None:
    async def main() -> None:
        registry = Registry()
        registry.is_silent = True
        assert await registry.offers(image) == is_trusted
        await asyncio.sleep(15)
        assert (await registry.offers(image), registry.lookups) == (False, 1)

    run_virtual(main())


def test_repeated_forecasts_do_not_use_up_the_pulls_that_docker_hub_allows() -> None:
    async def main() -> None:
        registry, image = Registry(), ExternalImage("redis:7")
        registry.has = {image.reference}
        for _ in range(100):
            assert await registry.offers(image, is_fresh=True)
            await asyncio.sleep(60)
        assert registry.lookups == 1

    run_virtual(main())
