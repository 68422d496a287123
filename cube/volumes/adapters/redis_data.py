"""Convert the data of a Redis or Valkey server before it starts. See core.redis_scripts."""

import logging
import posixpath
from collections.abc import Awaitable, Callable

from cube.data.specs.anonymous_volumes import clean_path
from cube.data.specs.memory_stores import data_files
from cube.data.specs.redis_settings import RedisSettings, is_convertible
from cube.model.errors import DriverFailed, VolumeFailed
from cube.model.launch import Launch
from cube.model.storage.operations import FailureCode
from cube.volumes.adapters.toolbox import MEMORY_BYTES, Tool, Toolbox, ToolMount
from cube.volumes.core import redis_scripts as scripts
from cube.volumes.core.tools import Purpose

TIMEOUT_S = 900.0

_log = logging.getLogger(__name__)


async def convert(
    toolbox: Toolbox,
    launch: Launch,
    settings: RedisSettings,
    image_id: Callable[[], Awaitable[str]],
    *,
    is_required: bool,
    is_deploying: bool,
) -> None:
    """Bring the file that the server will read up to date, if its data is in a volume.

    If that fails, raise DriverFailed only if the conversion `is_required`. Otherwise there is no
    sign that the server has changed its format, and it must be able to start without helpers.
    """
    try:
        for mode in scripts.modes_for(settings, may_have_changed=is_required or is_deploying):
            await _convert(toolbox, launch, settings, image_id, mode)
    except VolumeFailed as error:
        if error.failure.code is FailureCode.NO_DATA:
            return  # the volume is new
        why = error.failure.detail or error.failure.code
        if not is_required:
            _log.warning("redis_data_not_checked task=%s cause=%r", launch.task_name, why)
            return
        old = "no" if settings.has_log else "yes"
        message = (
            f"the server would ignore its data, which Cube cannot convert: {why}; deploy it with "
            f"--appendonly {old} again"
        )
        is_transient = error.failure.code is FailureCode.ENGINE
        code = "engine_error" if is_transient else "not_allowed"
        raise DriverFailed(code, message, transient=is_transient) from error


async def _convert(
    toolbox: Toolbox,
    launch: Launch,
    settings: RedisSettings,
    image_id: Callable[[], Awaitable[str]],
    mode: scripts.Mode,
) -> None:
    mount = settings.data_mount(launch.mounts)
    if mount is None or not is_convertible(mount):
        return
    data = ToolMount(launch.copy_of(mount.source).engine_name, "data", is_writable=True)
    below = posixpath.relpath(settings.directory, clean_path(mount.target))
    arguments = "sh", posixpath.join(data.path, below), *data_files(settings)
    argv = "sh", "-c", scripts.PREPARE, *arguments, mode
    printed = await _run(toolbox, Tool(purpose=Purpose.PREPARE_REDIS, argv=argv, mounts=(data,)))
    step, _, owner = printed.partition(" ")
    if step != scripts.NEEDS_REPLAY:
        return
    limit_bytes = launch.memory_limit_bytes
    replay = Tool(
        purpose=Purpose.REPLAY_REDIS,
        argv=("sh", "-c", scripts.REPLAY, *arguments, *scripts.replay_options(settings)),
        mounts=(data,),
        image=await image_id(),
        user=owner,  # even root gains nothing here, without capabilities
        memory_bytes=max(limit_bytes, MEMORY_BYTES) if limit_bytes else 0,
    )
    await _run(toolbox, replay)


async def _run(toolbox: Toolbox, tool: Tool) -> str:
    result = await toolbox.run(tool, timeout_s=TIMEOUT_S)
    if result.exit_code:
        raise VolumeFailed(FailureCode.RECOVERY, result.message)
    return result.stdout.decode(errors="replace").strip()
