"""Give the real Raft code a simulated clock, randomness, disk, network and threads.

The code reaches the operating system only through a few names that its modules import, such as `os`
and `monotonic`. Those names are replaced while a simulation runs, so production code needs no hooks.
"""

import asyncio
import contextlib
import logging
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pysyncobj.syncobj
import pytest

from cube.host import file_disk
from cube.raft import replication
from cube.raft.library import Peer
from cube.raft.storage import journal, snapshots
from cube.raft.transport import transport
from tests.raft.simulation.disk import File, simulated_os
from tests.raft.simulation.network import Network, Poller, Socket
from tests.raft.simulation.scheduler import Scheduler, Thread


@contextlib.contextmanager
def simulated_environment(scheduler: Scheduler, network: Network) -> Iterator[None]:
    """Run cube.raft and PySyncObj on `scheduler` and `network` until the block ends."""
    replacements = _replacements(scheduler, network)
    modules = [module for name, module in sys.modules.items() if name.startswith("cube.raft.")]
    with pytest.MonkeyPatch.context() as patch:
        for module in (*modules, file_disk):
            for name in replacements.keys() & vars(module).keys():
                patch.setattr(module, name, replacements[name])
        patch.setattr(file_disk, "open", File, raising=False)
        patch.setattr(transport, "is_reserved", lambda _descriptor: False)
        library = pysyncobj.syncobj
        patch.setattr(library, "monotonicTime", replacements["monotonic"])
        patch.setattr(library, "random", scheduler.rng)
        patch.setattr(library, "createPoller", lambda _kind: Poller(scheduler))
        # The order of a set of peers decides the order of messages, and the hash of a string
        # differs between processes.
        patch.setattr(Peer, "__hash__", lambda peer: ord(peer._id[-1]))
        _shrink_limits(patch, scheduler)
        logging.disable(logging.CRITICAL)
        try:
            yield
        finally:
            logging.disable(logging.NOTSET)


def _replacements(scheduler: Scheduler, network: Network) -> dict[str, object]:
    # A restarted member raises its term to the wall clock's seconds. That hides bugs that need two
    # candidates in one term, so most seeds run with a clock that was never set.
    epoch_s = scheduler.rng.choice((1.8e9, -scheduler.now, -scheduler.now))

    def new_thread(target: Callable[..., object], args: tuple[Any, ...] = (), **_: Any) -> Thread:
        return Thread(scheduler.current.process, lambda: target(*args))

    def new_socket(*_arguments: int) -> Socket:
        return Socket(network, scheduler.current.process.address)

    async def to_thread(function: Callable[..., object], *arguments: object) -> object:
        return function(*arguments)

    return {
        "monotonic": lambda: scheduler.now,
        "time": SimpleNamespace(
            time=lambda: epoch_s + scheduler.now,
            sleep=lambda duration_s: scheduler.current.sleep(duration_s),
        ),
        "random": scheduler.rng,
        "Waker": lambda poller: poller,
        "os": simulated_os(scheduler),
        "fcntl": SimpleNamespace(flock=lambda *_: None, LOCK_EX=0, LOCK_NB=0),
        "socket": SimpleNamespace(**vars(socket) | {"socket": new_socket}),
        "threading": SimpleNamespace(Thread=new_thread, Lock=threading.Lock),
        "asyncio": SimpleNamespace(Lock=asyncio.Lock, Event=asyncio.Event, to_thread=to_thread),
    }


def _shrink_limits(patch: pytest.MonkeyPatch, scheduler: Scheduler) -> None:
    """Lower size limits, so that a few dozen small entries are enough to reach them."""
    rng = scheduler.rng
    patch.setattr(journal, "ALLOCATE_BYTES", 1024)
    patch.setattr(journal, "RESUME_BYTES", 2048)
    patch.setattr(snapshots, "CHUNK_BYTES", rng.choice((64, 4096)))
    patch.setattr(snapshots, "PIECE_BYTES", rng.choice((100, 4096)))
    patch.setattr(journal, "BATCH_ENTRIES_MAX", rng.choice((2, 3, 100)))
    patch.setattr(replication, "SEND_WINDOW_BYTES", rng.choice((100, 1 << 20)))
