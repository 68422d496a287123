"""Read the options of a tmpfs mount, written as for mount(8)."""

from cube.compose.section import ComposeSection, Reading
from cube.model.parsing.tree_reader import shown
from cube.model.storage.filesystems import TMPFS_ACCEPTED, TMPFS_OPTION
from cube.model.units import whole_number

_DEFAULTS = frozenset({"", "defaults", "nosuid", "nodev", "relatime", "rprivate"})


def read_tmpfs_options(reading: Reading, at: str, options: str) -> dict[str, object]:
    """Return a tmpfs mount without a target. Record an error for each unknown option."""
    mount: dict[str, object] = {"type": "tmpfs"}
    passed_on = []
    for option in map(str.strip, options.split(",")):
        name, _, value = option.partition("=")
        if TMPFS_OPTION.fullmatch(option):
            passed_on.append(option)
        elif name == "size":
            section = ComposeSection(reading, at, "volumes.tmpfs", {"size": value})
            mount["size"] = section.size_bytes("size") or 0
        elif name == "mode":
            mount["mode"] = value.zfill(4)
        elif name in ("uid", "gid") and (number := whole_number(value)) is not None:
            mount[name] = number
        elif option in ("exec", "noexec"):
            mount["exec"] = option == "exec"
        elif option in ("ro", "rw"):
            mount["read_only"] = option == "ro"
        elif option not in _DEFAULTS:
            accepted = f"accepted: size=64m, mode=0700, uid=N, gid=N, ro, exec, {TMPFS_ACCEPTED}"
            reading.errors.add(at, f"the option {shown(option)} is not supported", accepted)
    if passed_on:
        mount["options"] = ",".join(passed_on)
    return mount


def long_syntax_mode(tmpfs: ComposeSection) -> str | None:
    """Return `tmpfs.mode` in octal. Docker takes the number 1777 as decimal, unlike 01777."""
    value = tmpfs.raw("mode")
    if isinstance(value, str) and value.startswith("0"):
        return value.removeprefix("0o").zfill(4)
    number = tmpfs.whole("mode")
    return f"{number:04o}" if number else None
