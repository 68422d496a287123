"""Generate the systemd unit file for the agent."""

import msgspec

from cube.agent.confined import CONFINED
from cube.agent.runtime.fatal_errors import NO_RESTART_EXIT_CODES
from cube.cli.install.systemd import NAME

# marks the start of a generated unit file
GENERATED_HEADER = "# `cube agent install` writes this file."
CONFIG = "/etc/cube/cube.toml"
_PLAIN = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789/._+-")

# These settings grant only the privileges that the agent and its networking tools need. Child
# processes inherit the restrictions, so the settings are not used on nodes that run process tasks.
# Process tasks must be able to trace processes, create sandboxes and run 32-bit programs. Tasks
# that run as root may also mount file systems, and those mounts must be visible to the host.
_CONFINING = f"""\
Environment={CONFINED}=1
NoNewPrivileges=yes
ProtectSystem=full
ProtectKernelLogs=yes
LockPersonality=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictNamespaces=net
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK AF_PACKET
SystemCallArchitectures=native
SystemCallFilter=~@clock @cpu-emulation @module @mount @obsolete @raw-io @reboot @swap
SystemCallErrorNumber=EPERM
"""
# NET_ADMIN and NET_RAW are for ip, nft, iptables, WireGuard and ARP. SYS_PTRACE is for finding the
# program that is using a port. SYS_RESOURCE is for raising the open-file limit and lowering the OOM
# score. SYS_ADMIN is for network namespaces, which the path probe and container filters use. The
# rest are for managing the files and processes of tasks.
_AS_ROOT = (
    "CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW CAP_NET_BIND_SERVICE CAP_CHOWN CAP_FOWNER "
    "CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_SETUID CAP_SETGID CAP_KILL CAP_SYS_PTRACE "
    "CAP_SYS_RESOURCE CAP_SYS_ADMIN\n"
)


class UnitSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that determine the unit file.

    An empty `user` means root. `groups` lists the user's supplementary groups. `runs_processes` is
    True if the node runs process tasks as well as containers.
    """

    program: str
    data_dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    runs_processes: bool = False


def unit(settings: UnitSettings) -> str:
    """Return the text of the unit file, which depends only on `settings`."""
    confining = ""
    if not settings.runs_processes:
        confining = _CONFINING + ("CapabilityBoundingSet=\n" if settings.user else _AS_ROOT)
    return f"""\
{GENERATED_HEADER} To customize it: systemctl edit {NAME}
[Unit]
Description=Cube agent
Wants=network-online.target
# At a shutdown, the agent needs the network and the engine to send the last copies of volumes.
After=network-online.target time-sync.target dbus.service docker.service snap.docker.dockerd.service
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={_quoted(settings.program)} agent --config {CONFIG}
ExecReload=/bin/kill -HUP $MAINPID
Restart=always
RestartSec=1
# A restart cannot fix these: bad configuration, another cluster's data, an old release, a removed node.
RestartPreventExitStatus={" ".join(map(str, NO_RESTART_EXIT_CODES))}
WatchdogSec=30
# Tasks outlive the agent: only its own process is stopped.
KillMode=process
# An agent that joins may have to wait for its cluster.
TimeoutStartSec=infinity
TimeoutStopSec=30
TasksMax=infinity
OOMPolicy=continue
OOMScoreAdjust=-900
# If other services starved the agent, it would miss heartbeats and protected tasks would be stopped.
CPUWeight=1000
UMask=0077
{_account(settings)}{confining}
[Install]
WantedBy=multi-user.target
"""


def _account(settings: UnitSettings) -> str:
    if not settings.user:
        return ""
    groups = f"SupplementaryGroups={' '.join(settings.groups)}\n" if settings.groups else ""
    data_dir = _quoted(settings.data_dir)
    return f"""\
User={settings.user}
{groups}# As root: unpack a new release for all users, and give the agent any files that root left here.
# Unset HOME, because it belongs to the user and Python would run code from there.
ExecStartPre=+/usr/bin/env -u HOME {_quoted(settings.program)} version
ExecStartPre=+/bin/mkdir -p -m 711 {data_dir}
ExecStartPre=+/bin/chown -R {settings.user}: {data_dir}
"""


def _quoted(path: str) -> str:
    """Quote a path for a command line as described in systemd.service(5)."""
    if set(path) <= _PLAIN:
        return path
    escaped = path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"'
