"""Ask registries whether this node could pull an image, and remember what they say."""

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

from cube.asyncutil.background_tasks import BackgroundTasks
from cube.model.diagnostics.forecast import ExternalImage, registry_wait_s
from cube.model.errors import DriverFailed
from cube.model.images.references import DEFAULT_REGISTRY, canonical, digest_in
from cube.ports.clock import Clock

LOOKUPS_MAX = 3  # a silent registry holds one of the driver's threads for each lookup
ANSWERS_MAX = 1_000
FAILURE_KEEP_MS = 30_000
SUCCESS_KEEP_MS = 600_000
# Docker Hub counts a successful lookup as a pull, and refuses real pulls after too many.
DOCKER_HUB_KEEP_MS = 86_400_000

_Key = tuple[ExternalImage, bytes]  # with a hash of the credentials


class _Answer(NamedTuple):
    is_available: bool
    at_ms: int


class RegistryAnswers:
    """This node's lookups in registries, which go on after their callers have stopped waiting."""

    def __init__(
        self,
        look_up: Callable[[ExternalImage], Awaitable[object]],
        login_of: Callable[[str], str],
        clock: Clock,
    ) -> None:
        """Create the cache. `look_up` raises DriverFailed unless an image can be pulled."""
        self._look_up = look_up
        self._login_of = login_of
        self._clock = clock
        self._answers: dict[_Key, _Answer] = {}  # oldest first
        self._asking: dict[_Key, asyncio.Task[None]] = {}
        self._tasks = BackgroundTasks()
        self._turns = asyncio.Semaphore(LOOKUPS_MAX)

    async def unavailable(self, images: Collection[ExternalImage], *, is_fresh: bool) -> set[str]:
        """Return the references that cannot be pulled.

        With `is_fresh`, ask again, and wait long enough to tell a slow registry from a silent one.
        """
        keys = [(image, self._login_hash(image)) for image in images]
        for key in keys:
            if key not in self._asking and self._is_due(key, is_fresh):
                self._asking[key] = self._tasks.start(self._ask(key))
        if pending := [self._asking[key] for key in keys if key in self._asking]:
            await asyncio.wait(pending, timeout=registry_wait_s(is_fresh))
        return {key[0].reference for key in keys if not self._is_believed(key)}

    def _is_believed(self, key: _Key) -> bool:
        """Return the last answer. Until there is one, trust only an image that has a digest."""
        answer = self._answers.get(key)
        return bool(digest_in(key[0].reference)) if answer is None else answer.is_available

    def _login_hash(self, image: ExternalImage) -> bytes:
        """Return a value that changes with the image's credentials."""
        with contextlib.suppress(DriverFailed):
            if image.secret:
                return hashlib.sha256(self._login_of(image.secret).encode()).digest()
        return b""

    def _is_due(self, key: _Key, is_fresh: bool) -> bool:
        if (answer := self._answers.get(key)) is None:
            return True
        age_ms = self._clock.monotonic_ms() - answer.at_ms
        if answer.is_available and canonical(key[0].reference).startswith(f"{DEFAULT_REGISTRY}/"):
            return age_ms >= DOCKER_HUB_KEEP_MS
        return is_fresh or age_ms >= (SUCCESS_KEEP_MS if answer.is_available else FAILURE_KEEP_MS)

    async def _ask(self, key: _Key) -> None:
        try:
            async with self._turns:
                is_available = await self._is_available(key[0])
        finally:
            del self._asking[key]
        self._answers.pop(key, None)
        self._answers[key] = _Answer(is_available, self._clock.monotonic_ms())
        if len(self._answers) > ANSWERS_MAX:
            del self._answers[next(iter(self._answers))]

    async def _is_available(self, image: ExternalImage) -> bool:
        try:
            await self._look_up(image)
        except DriverFailed:
            return False
        return True

    async def close(self) -> None:
        await self._tasks.close()
