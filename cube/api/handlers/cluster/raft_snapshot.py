"""The handler for POST /v1/raft/snapshot, which downloads the cluster's state as a single file.

Any node can serve the request.
"""

import asyncio
import time
from collections.abc import Callable

from aiohttp import web

from cube.api.bodies import read_empty_body
from cube.api.call import Call
from cube.api.errors import Problem
from cube.api.streams import ClientGone, abort, write
from cube.model.cluster import ClusterState
from cube.model.encoding.saved_state import SavedHeader, StreamDigest, encode_head
from cube.statemachine import snapshot

# maximum number of concurrent downloads per node; each download holds the whole encoded state in
# memory
SAVES_MAX = 2
PIECE_BYTES = 64 << 10
# Pause between encoded slices, so that the Raft thread and the event loop can take the GIL.
PAUSE_S = 0.0005


async def save_state(call: Call) -> web.StreamResponse:
    """Return a backup of the cluster's state, which `cube raft snapshot restore` reads.

    The backup includes every entry that was committed before the request, whichever node serves it.
    """
    await read_empty_body(call)
    api = call.api
    if api.saves >= SAVES_MAX:
        raise Problem("overloaded", f"this node is already saving {SAVES_MAX} snapshots")
    api.saves += 1
    try:
        await call.catch_up()
        made_at_ms = max(call.state.now_ms, api.clock.now_ms())
        header, pieces = await asyncio.to_thread(encoded, call.state, made_at_ms, api.version)
        return await _send(call, encode_head(api.tokens.sign_saved(header)), pieces)
    finally:
        api.saves -= 1


def encoded(
    state: ClusterState,
    saved_at_ms: int,
    program: str,
    pause: Callable[[float], None] = time.sleep,
) -> tuple[SavedHeader, list[bytes]]:
    """Encode the state, and return a header with its size and digest, and the encoded chunks."""
    digest = StreamDigest()
    pieces: list[bytes] = []
    piece = bytearray()
    for data in snapshot.dump_slices(state):
        digest.add(data)
        piece += data
        if len(piece) >= PIECE_BYTES:
            pieces.append(bytes(piece))
            piece.clear()
        pause(PAUSE_S)
    pieces.append(bytes(piece))
    header = SavedHeader(
        cluster_id=state.cluster_id,
        cluster_name=state.cluster_name,
        index=state.index,
        term=state.term,
        digest=digest.hex,
        size=digest.size,
        saved_at_ms=saved_at_ms,
        jobs=len(state.job_names),
        nodes=len(state.nodes),
        tasks=len(state.tasks),
        program=program,
    )
    return header, pieces


async def _send(call: Call, head: bytes, pieces: list[bytes]) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "application/octet-stream"})
    response.content_length = len(head) + sum(map(len, pieces))
    try:
        await response.prepare(call.request)
        await write(call, response, head)
        for piece in pieces:
            await write(call, response, piece)
        await response.write_eof()
    except ClientGone:
        abort(call)
    return response
