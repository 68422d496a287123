"""Set passwords and check collations with the client programs of a database's image."""

from cube.model.servers import CollationKind, PasswordStatus
from cube.postgres.adapters.task_shell import TaskShell
from cube.postgres.core import collations
from cube.postgres.core.password_scripts import DENIED, REFUSED, script_for
from cube.postgres.core.passwords import Wanted
from cube.postgres.core.scripts import STARTING

CHECK_TIMEOUT_S = 600.0  # it connects to every database
_RESULTS: dict[int | None, PasswordStatus | None] = {
    0: PasswordStatus.SET,
    STARTING: None,
    REFUSED: PasswordStatus.REFUSED,
}


class ShellServer:
    """The implementation of cube.postgres.core.interface.Upkeep."""

    def __init__(self, shell: TaskShell) -> None:
        self._shell = shell

    async def set_password(self, wanted: Wanted) -> PasswordStatus | None:
        for user, password in wanted.logins:
            text, rest = script_for(wanted, user)
            lines = [user, password, *rest]
            if not wanted.password or any("\n" in line for line in rest):
                return PasswordStatus.REFUSED
            if "\n" in user + password:
                continue
            script = await self._shell.start(text)
            code, _ = await script.finish("".join(f"{line}\n" for line in lines))
            if code != DENIED:
                return _RESULTS.get(code, PasswordStatus.NO_ANSWER)
        return PasswordStatus.NO_LOGIN

    async def stale_collations(self) -> tuple[CollationKind, ...] | None:
        script = await self._shell.start(collations.CHECK, collations.QUERY)
        code, output = await script.finish(timeout_s=CHECK_TIMEOUT_S)
        if code == STARTING:
            return None
        if code != 0:
            raise script.failure()
        return tuple(kind for kind in CollationKind if kind in output.split())
