"""Generate the password of the backup repository, and guard it against accidental loss."""

import secrets
from collections.abc import Mapping

from cube.cli.confirm import confirm
from cube.cli.context import Settings
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.network.certificates import OFF
from cube.model.storage.repository import PASSWORD_SECRET, address_error
from cube.model.views.cluster import SettingsChanged

PASSWORD_BYTES = 20
CHECK_TIMEOUT_S = 300.0  # the agent may have to import restic, and wait for the repository
_CLIENT_ERRORS = range(400, 500)


def change_settings(settings: Settings, changes: Mapping[str, str | bool | int]) -> SettingsChanged:
    """Change the cluster's settings, and generate a password if a new repository needs one."""
    address = str(changes.get("volume_repository", OFF))
    if address == OFF or address_error(address):
        return settings.client.change_settings(changes)
    with settings.another_client(CHECK_TIMEOUT_S) as client:
        note(f"checking the repository {address}")
        if _has_password(client):
            return client.change_settings(changes)
        return _change_with_new_password(client, changes)


def _change_with_new_password(
    client: Client, changes: Mapping[str, str | bool | int]
) -> SettingsChanged:
    """Store a random password, change the settings, and show the password.

    The CLI generates the password, because secrets cannot be read back and the password must be
    shown even if the agent's response is lost. The password is discarded if the change is rejected.
    """
    previous = client.settings().volume_repository
    password = secrets.token_hex(PASSWORD_BYTES)
    is_stored = is_discarded = False
    try:
        _ = client.store("secret", PASSWORD_SECRET, password.encode(), version=0)
        is_stored = True
        # Set this first, so that `cube status` warns even if this process is killed.
        _ = client.change_settings({"volume_password_saved": False})
        return client.change_settings({**changes, "volume_password_saved": False})
    except ApiProblem as problem:
        # A repeated request can be refused although its first attempt succeeded.
        if problem.status in _CLIENT_ERRORS and client.settings().volume_repository == previous:
            if is_stored:
                _ = client.remove_stored("secret", PASSWORD_SECRET)
            is_discarded = True
        raise
    finally:
        if not is_discarded:
            _show(password)


def _show(password: str) -> None:
    note(f"generated the repository's password (secret {PASSWORD_SECRET}); it is shown only once:")
    note(f"\n    {password}\n")
    note("store it outside this cluster: if all hosts are lost, you need it to read the backups")
    note("then run: cube cluster settings volume_password_saved=on")


def _has_password(client: Client) -> bool:
    return any(secret.name == PASSWORD_SECRET for secret in client.stored("secret"))


def password_consequences(client: Client, name: str) -> list[str]:
    """Return the warnings to show before the secret `name` is replaced or removed.

    The list is empty unless the secret is the password of the current backup repository.
    """
    if name != PASSWORD_SECRET or not _has_password(client):
        return []
    repository = client.settings().volume_repository
    if not repository:
        return []
    return [
        f"the backups in {repository} can be read only with the repository's password",
        "this does not change the repository's password; to add another one, use restic key add",
    ]


def confirm_replacement(settings: Settings, name: str, value: bytes, *, yes: bool) -> None:
    """Ask for confirmation if `value` would replace the current backup repository's password."""
    client = settings.client
    consequences = password_consequences(client, name)
    if consequences and not client.compare_secret(name, value).same:
        confirm(f"replace secret {name}{settings.at_cluster}", consequences, yes=yes)
