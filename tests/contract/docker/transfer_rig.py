"""A test rig for transfers between two nodes on one real engine, over a link that can be broken."""

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
from aiohttp import web

from cube.agent.listening import ApiServer
from cube.config.settings import BindSection
from cube.drivers.docker.engine.engine import Engine
from cube.host.system_clock import SystemClock
from cube.model import commands as c
from cube.model.ids import NodeId
from cube.model.job import DriverName, MountSpec, MountType, VolumeOptions
from cube.model.outcome import Done
from cube.model.storage.operations import AdvanceVolumeOperation, OperationStep, engine_name
from cube.model.storage.requests import StartMove, StartVolumeOperation
from cube.ports.volumes import CopyProgress
from cube.trust.adapters.tls import CA, NodeTls
from cube.volumes.adapters.freezer import Freezer
from cube.volumes.adapters.staging import EngineStaging
from cube.volumes.adapters.toolbox import LABEL_TOOL, Toolbox
from cube.volumes.adapters.toolbox_disk import EngineVolumeDisk
from cube.volumes.adapters.transfer_sockets import TransferTls
from cube.volumes.adapters.transfers import Transfers
from cube.volumes.core.transfer import FIRST_BYTE
from tests.contract.docker_rig import IMAGE, DockerRig
from tests.support.builders import Machine, facts, group, job
from tests.support.programs import require
from tests.support.raft_tls import Authority
from tests.support.waiting import until

HOST = "127.0.0.1"
SOURCE, TARGET, OTHER = NodeId("id-n1"), NodeId("id-n2"), NodeId("id-n3")


def transfer_tls(
    directory: Path, authority: Authority, node_id: NodeId, issuer: Authority | None = None
) -> TransferTls:
    """Return a node's TLS contexts, which trust `authority`.

    The node's certificate is signed by `issuer`, which defaults to `authority`.
    """
    (issuer or authority).node(directory, node_id)
    (directory / CA).write_text(authority.pem)
    tls = NodeTls(directory, authority.cluster)
    return TransferTls(
        lambda: tls.server.now, lambda: tls.client.now, lambda peer: tls.peer(peer).node_id
    )


class Wire:
    """A TCP proxy that counts bytes.

    After `limit_bytes`, it disconnects, or silently drops data if `goes_silent` is set.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self.carried_bytes = 0
        self.limit_bytes = 1 << 60
        self.goes_silent = False

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(HOST, self._port)
        await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                self.carried_bytes += len(data)
                if self.carried_bytes <= self.limit_bytes:
                    writer.write(data)
                    await writer.drain()
                elif not self.goes_silent:
                    return


class Move:
    """A move of two volumes from n1 to n2.

    `source` and `copy` are the directories of the first volume and of its copy.
    """

    def __init__(self, rig: DockerRig, directory: Path, *, has_tls: bool) -> None:
        self.rig, self._directory = rig, directory
        self.authority = Authority() if has_tls else None
        self.engine = Engine(rig.settings)
        self.machine = Machine()
        self.names = tuple(f"{name}-{secrets.token_hex(4)}" for name in ("data", "logs"))
        self.request = StartMove(id="move01", names=self.names, source=SOURCE, target=TARGET)
        self.is_held = asyncio.Event()
        self.progress: list[CopyProgress] = []
        self.nodes: list[Transfers] = []
        self.serving = self.node(SOURCE)
        self.serving.wait_until_held = self._wait_until_held
        self.transfer = self.node(TARGET).receive(self.request)

    def node(self, node_id: NodeId, issuer: Authority | None = None) -> Transfers:
        """Create a node's Transfers, with a certificate from `issuer` or else the cluster's CA."""
        tls = None
        if self.authority is not None:
            directory = self._directory / str(len(self.nodes))
            tls = transfer_tls(directory, self.authority, node_id, issuer)
        toolbox = Toolbox(self.engine, self.rig.cluster_id, NodeId(f"tools-{len(self.nodes)}"))
        staging = EngineStaging(
            toolbox=toolbox,
            disk=EngineVolumeDisk(toolbox),
            freezer=Freezer(toolbox, self._directory / f"frozen-{len(self.nodes)}"),
            clock=SystemClock(),
            node_id=node_id,
        )
        self.nodes.append(
            Transfers(
                node_id=node_id,
                states=self.machine,
                tls=tls,
                toolbox=lambda: toolbox,
                staging=lambda: staging,
            )
        )
        return self.nodes[-1]

    async def start(self, wire: Wire, port: int, options: VolumeOptions | None) -> None:
        self.wire = wire
        for node in (facts("n1", http_address=f"{HOST}:{port}"), facts("n2"), facts("n3")):
            self.machine.do(c.RegisterNode(node))
        mounts = tuple(MountSpec(MountType.VOLUME, f"/{name}", name) for name in self.names)
        database = group(driver=DriverName.DOCKER, image=IMAGE, mounts=mounts, stop_timeout_ms=0)
        self._job = job("shop", {"db": database})
        self.machine.running(self._job, "n1")
        if options is None:
            assert self.machine.do(self.request) == Done()
        else:
            self.set_options(options)
        disk = EngineVolumeDisk(Toolbox(self.engine, self.rig.cluster_id, SOURCE))
        self.directories: list[tuple[Path, Path]] = []
        for name in self.names:
            both = (name, engine_name(name, self.request.id))
            for one in both:
                await disk.create(one)
            found = [Path(self.rig.client.inspect_volume(one)["Mountpoint"]) for one in both]
            self.directories.append((found[0], found[1]))
        self.source, self.copy = self.directories[0]

    def set_options(self, options: VolumeOptions) -> None:
        volumes = dict.fromkeys(self.names, options)
        self.machine.submit(msgspec.structs.replace(self._job, volumes=volumes))

    async def copy_live(self) -> int:
        return await self.transfer.copy_live(self.progress.append)

    async def copy_final(self) -> None:
        await self.transfer.copy_final(self.progress.append)

    def hold(self) -> None:
        self.machine.do(AdvanceVolumeOperation(self.request.id, OperationStep.HOLDING))

    async def finish(self) -> None:
        self.hold()
        self.is_held.set()
        await self.copy_final()

    def claiming(self, node_id: NodeId) -> StartVolumeOperation:
        """Return a copy of the move request with `node_id` as its target."""
        return msgspec.structs.replace(self.request, target=node_id)

    async def _wait_until_held(self, _operation_id: str) -> None:
        await self.is_held.wait()


@contextlib.asynccontextmanager
async def started_move(
    rig: DockerRig, directory: Path, *, has_tls: bool, options: VolumeOptions | None = None
) -> AsyncIterator[Move]:
    """Yield a move. With `options`, the volumes get these, and the move is not yet in the log."""
    require("rsync")
    move = Move(rig, directory, has_tls=has_tls)
    protocols = {FIRST_BYTE: move.serving.admit}
    bind = BindSection(address=HOST, http=0)
    server = ApiServer(web.Application(), bind, None, other_protocols=protocols)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(move.engine.close)
        await server.open()
        stack.push_async_callback(server.close)
        wire = Wire(server.port)
        proxy = await stack.enter_async_context(await asyncio.start_server(wire.carry, HOST, 0))
        await move.start(wire, proxy.sockets[0].getsockname()[1], options)
        try:
            yield move
        finally:
            await asyncio.gather(*(node.close() for node in move.nodes))
            await until(lambda: all(LABEL_TOOL not in one["Labels"] for one in rig.containers()))
