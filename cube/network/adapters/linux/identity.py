"""Prevent containers from spoofing their source address.

The rules and the resolver identify tasks by source address, so there are two defences. First, the
host accepts an IP address only together with its task's MAC address. Other containers can neither
see nor guess that MAC address, and the host never learns it by ARP. Second, a filter on the task's
own interface drops frames with any other source. The filter alone is not enough, because it can
only be installed after the container has started, and it needs Linux 5.16.
"""

from __future__ import annotations

import contextlib
import hmac
import logging
import os
import secrets
import threading

from cube.model.errors import Unavailable
from cube.model.ids import TaskId
from cube.network.adapters.linux.tools import run
from cube.ports.disk import Disk

log = logging.getLogger(__name__)

KEY = "mac-addresses.key"
KEY_BYTES = 32
INTERFACE = "eth0"  # the engine's name for a container's first interface


class TaskIdentities:
    """The MAC addresses and interface filters of this node's containers.

    The methods of this class may block.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._key = b""
        self._lock = threading.Lock()
        self._has_warned = False

    def mac_address(self, task_id: TaskId) -> str:
        """Return the task's locally administered unicast MAC address, or raise Unavailable."""
        with self._lock:
            self._key = self._key or self._disk.read(KEY) or self._new_key()
        digest = hmac.digest(self._key, task_id.encode(), "sha256")
        return bytes([digest[0] & 0xFC | 0x02, *digest[1:6]]).hex(":")

    def _new_key(self) -> bytes:
        key = secrets.token_bytes(KEY_BYTES)
        self._disk.replace(KEY, key)
        return key

    def confine(self, container_id: str, pid: int, address: str) -> None:
        """Install the source address filter in a running container.

        This method does not raise on failure, and logs only the first failure.
        """
        try:
            with contextlib.ExitStack() as stack:
                process = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, process)
                with open(os.open("cgroup", os.O_RDONLY, dir_fd=process)) as groups:
                    if container_id not in groups.read():
                        return  # the container has ended, and its pid was reused
                namespace = os.open("ns/net", os.O_RDONLY, dir_fd=process)
                stack.callback(os.close, namespace)
                install_filter(f"/proc/{os.getpid()}/fd/{namespace}", address)
        except (FileNotFoundError, ProcessLookupError):
            return  # the container has ended
        except (OSError, Unavailable) as error:
            if not self._has_warned:
                log.warning("interface_filter_missing cause=%s", error)
            self._has_warned = True


def install_filter(namespace: str, address: str) -> None:
    """Allow a network namespace to send packets only from `address`.

    Raise Unavailable on failure.
    """
    rules = f"""table netdev cube
delete table netdev cube
table netdev cube {{
  chain source {{ type filter hook egress device {INTERFACE} priority 0; policy drop;
    ip saddr {address} accept
    arp saddr ip {address} accept
  }}
}}
"""
    run("nsenter", f"--net={namespace}", "nft", "-f", "-", text=rules)
