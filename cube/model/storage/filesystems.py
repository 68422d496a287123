"""Rules for the options of mounts, and for file systems that the engine mounts for a task.

A `filesystem` mount is what Docker calls a volume with `driver_opts`. The engine passes its type,
source and options to mount(2). The engine treats some options as flags of that call, and `bind`
makes the kernel ignore the type. Such options are rejected, so that permission to mount a network
file system never gives access to the host's own files.
"""

import re

PROPAGATIONS = ("shared", "rshared", "slave", "rslave")
TMPFS_ACCEPTED = "suid, dev, noatime, nodiratime, strictatime, nr_inodes=N, nr_blocks=N, size=N%"
TMPFS_OPTION = re.compile(
    r"suid|dev|noatime|nodiratime|strictatime|nr_(inodes|blocks)=[0-9]+[kmg]?|size=[0-9]{1,3}%"
)
_HOST_FLAG = re.compile(r"r?(bind|shared|slave|private|unbindable)|remount|move")
# CIFS writes a comma in a password as two commas, and also accepts `username=NAME%PASSWORD`.
_CREDENTIAL = re.compile(
    r"(?:^|,)\s*((?:(?:pass(?:word)?2?|secret)=|user(?:name)?=[^,%]*%)(?:[^,]|,,)+)", re.IGNORECASE
)
# Options that decide which files a mount shows: the server, or a part of the file system.
_LOCATION = re.compile(
    r"(addr|ip|port|mountaddr|mounthost|mon_addr|source|unc|path|target|prefixpath|snapshot"
    r"|mds_namespace|fs|subvol|subvolid|lowerdir|upperdir)=.*",
    re.DOTALL,
)


def location_options(options: str) -> list[str]:
    """Return the options that select a mount's data, in sorted order."""
    return sorted(filter(_LOCATION.fullmatch, map(str.strip, options.split(","))))


def host_flag(options: str) -> str:
    """Return the first option that would make the mount act on the host's own files, or ""."""
    words = (word.strip() for word in options.split(","))
    return next((word for word in words if _HOST_FLAG.fullmatch(word)), "")


def split_credentials(options: str) -> tuple[str, str]:
    """Split comma-separated options into those that anyone may read, and those with a password."""
    return _CREDENTIAL.sub("", options).strip(","), ",".join(_CREDENTIAL.findall(options))
