"""The gossip state machine's only source of randomness, injected to make runs reproducible."""

from collections.abc import Sequence
from typing import Protocol


class RandomSource(Protocol):
    """The subset of the random.Random and random.SystemRandom interface that gossip uses."""

    def random(self) -> float: ...

    def randrange(self, start: int, /) -> int: ...

    def getrandbits(self, k: int, /) -> int: ...

    def sample[T](self, population: Sequence[T], k: int) -> list[T]: ...
