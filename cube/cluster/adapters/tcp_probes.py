"""Send the probes of cube.cluster.task_probes over TCP."""

import asyncio
import contextlib

from cube.scheduler.signs_of_life import Probe


async def send_probe(probe: Probe, timeout_s: float) -> bool:
    """Return True if the probe is answered in time."""
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(probe.address, probe.port)
            with contextlib.closing(writer):
                writer.write(probe.question)
                return not probe.question or bool(await reader.read(1))
    except ConnectionRefusedError:
        return probe.may_refuse
    except OSError, ValueError:  # includes TimeoutError, and an address that is no host name
        return False
