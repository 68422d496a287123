"""Erase secrets from /proc/PID/cmdline, which all users can read, and from /proc/PID/environ.

Both files expose the memory in which the kernel placed the arguments and the environment. Python
has already copied that data, so the memory can be overwritten without re-executing the process. The
secrets are still visible while Python starts, so this module imports nothing in order to run as
early as possible. To avoid even that brief exposure, pass tokens in a file or an environment
variable.
"""

_TOKENS = (b"--token", b"--join-token")
_JOIN_TOKENS = (b"CUBE_JOIN_TOKEN", b"CUBE_AUTH_JOIN_TOKEN")
# Indexes of the arg_start and env_start fields in /proc/PID/stat, relative to the first field after
# the process name.
_ARGUMENTS_AT = 45
_ENVIRONMENT_AT = 47


def conceal_arguments() -> None:
    """Replace tokens and variable values in the process's arguments with `x` characters."""
    entries = _read_proc_entries("cmdline")
    secrets = [
        _secret_suffix(previous, entry)
        for previous, entry in zip([b"", *entries], entries, strict=False)
    ]
    _overwrite(_ARGUMENTS_AT, entries, secrets)


def conceal_join_token() -> None:
    """Erase the join token from /proc/PID/environ. It remains available in `os.environ`."""
    entries = _read_proc_entries("environ")
    pairs = [entry.partition(b"=") for entry in entries]
    secrets = [value if name in _JOIN_TOKENS else b"" for name, _, value in pairs]
    _overwrite(_ENVIRONMENT_AT, entries, secrets)


def _secret_suffix(previous: bytes, entry: bytes) -> bytes:
    """Return the secret suffix of an argument, which may be empty or the whole argument."""
    name, _, value = entry.partition(b"=")
    if previous in _TOKENS:
        return entry
    if name in (b"--env", b"--env-add"):  # --env=NAME=VALUE
        return value.partition(b"=")[2]
    if name in _TOKENS or previous in (b"-e", b"--env", b"--env-add") or name.startswith(b"-e"):
        return value
    return b""


def _read_proc_entries(name: str) -> list[bytes]:
    try:
        with open(f"/proc/self/{name}", "rb") as file:
            return file.read().split(b"\0")
    except OSError:
        return []


def _overwrite(field: int, entries: list[bytes], secrets: list[bytes]) -> None:
    """Overwrite the secret suffix of each entry in the process's memory.

    Do nothing if the kernel does not allow it.
    """
    if not any(secrets):
        return
    try:
        with open("/proc/self/stat", "rb") as file:
            address = int(file.read().rpartition(b")")[2].split()[field])
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            for entry, secret in zip(entries, secrets, strict=True):
                address += len(entry)
                memory.seek(address - len(secret))
                memory.write(b"x" * len(secret))
                address += 1  # skip the terminating NUL
    except OSError, IndexError:  # an emulator such as QEMU may leave out the addresses
        return
