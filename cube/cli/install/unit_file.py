"""The systemd unit of this host's agent, as text."""

from __future__ import annotations

import msgspec

from cube.agent.confined import CONFINED
from cube.agent.runtime.fatal_errors import FINAL
from cube.cli.install.systemd import NAME

MARK = "# `cube agent install` writes this file."  # how it begins
CONFIG = "/etc/cube/cube.toml"
_PLAIN = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789/._+-")

# What the agent and the programs of its network do is all that these let through. Everything that it starts
# inherits them, so they are not for a node that runs plain processes: those may do what they could do
# without Cube (mount, trace, sandbox, 32-bit programs), and what they mount is the host's to see.
_CONFINING = f"""\
Environment={CONFINED}=1
NoNewPrivileges=yes
ProtectSystem=full
ProtectKernelLogs=yes
LockPersonality=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes
RestrictNamespaces=net
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
SystemCallArchitectures=native
SystemCallFilter=~@clock @cpu-emulation @module @mount @obsolete @raw-io @reboot @swap
SystemCallErrorNumber=EPERM
"""
# NET_ADMIN and NET_RAW: ip, nft, iptables, WireGuard. SYS_PTRACE: which program has a port. SYS_RESOURCE:
# more open files, and last in line when memory runs out. SYS_ADMIN: network namespaces, for the path
# probe and the filters of containers. The others: files and processes of tasks.
_AS_ROOT = (
    "CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW CAP_NET_BIND_SERVICE CAP_CHOWN CAP_FOWNER "
    "CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_SETUID CAP_SETGID CAP_KILL CAP_SYS_PTRACE "
    "CAP_SYS_RESOURCE CAP_SYS_ADMIN\n"
)


class UnitSettings(msgspec.Struct, frozen=True, kw_only=True):
    """`user` empty: root. `groups`: further ones of that user. `runs_processes`: not only containers."""

    program: str
    data_dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    runs_processes: bool = False


def unit(settings: UnitSettings) -> str:
    """The whole file, the same for the same settings."""
    confining = ""
    if not settings.runs_processes:
        confining = _CONFINING + ("CapabilityBoundingSet=\n" if settings.user else _AS_ROOT)
    return f"""\
{MARK} For changes of your own: systemctl edit {NAME}
[Unit]
Description=Cube agent
Wants=network-online.target
After=network-online.target time-sync.target docker.service
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={_quoted(settings.program)} agent --config {CONFIG}
ExecReload=/bin/kill -HUP $MAINPID
Restart=always
RestartSec=1
# Only a person can mend these: configuration, data of another cluster, too old a release, a removed node.
RestartPreventExitStatus={" ".join(map(str, FINAL))}
WatchdogSec=30
# Tasks outlive the agent: only its own process is ended.
KillMode=process
# An agent that joins may have to wait for its cluster.
TimeoutStartSec=infinity
TimeoutStopSec=30
TasksMax=infinity
OOMPolicy=continue
OOMScoreAdjust=-900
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
{groups}# By root: a new release unpacks itself for all users, and what root has left here is the agent's.
# HOME is the user's, and Python would run code from there.
ExecStartPre=+/usr/bin/env -u HOME {_quoted(settings.program)} version
ExecStartPre=+/bin/mkdir -p -m 711 {data_dir}
ExecStartPre=+/bin/chown -R {settings.user}: {data_dir}
"""


def _quoted(path: str) -> str:
    """As systemd.service(5) reads a command line."""
    if set(path) <= _PLAIN:
        return path
    escaped = path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"'
