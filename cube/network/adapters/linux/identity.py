"""Prevent containers from spoofing their source address.

The rules and the resolver identify tasks by source address, so there are two defences. First, the
host accepts an IP address only together with its task's MAC address. Other containers can neither
see nor guess that MAC address, and the host never learns it by ARP. Second, a filter on the task's
own interface drops frames with any other source. The filter alone is not enough, because it can
only be installed after the container has started, and it needs Linux 5.16.

Further rules in the container send queries for the engine's resolver to the node's resolver.
"""

import contextlib
import hmac
import logging
import os
import secrets
import threading
from collections.abc import Callable

from cube.model.errors import Unavailable
from cube.model.ids import TaskId
from cube.model.network.addressing import GATEWAY_NUMBER
from cube.network.adapters.linux.tools import run
from cube.ports.disk import Disk

log = logging.getLogger(__name__)

KEY = "mac-addresses.key"
KEY_BYTES = 32
INTERFACE = "eth0"  # the engine's name for a container's first interface
ENGINE_RESOLVER = "127.0.0.11"


class TaskIdentities:
    """The MAC addresses and interface filters of this node's containers.

    The methods of this class may block.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._key = b""
        self._lock = threading.Lock()
        self._warned: set[str] = set()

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

    def confine(self, container_id: str, pid: int, address: str) -> bool:
        """Install the source address filter and the DNS redirection in a running container.

        Return True if both were installed. Only the first failure of each is logged.
        """
        target = container_id, pid, address
        is_redirected = self._install(redirect_queries, "dns_redirection_missing", *target)
        return self._install(install_filter, "interface_filter_missing", *target) and is_redirected

    def pin(self, container_id: str, pid: int, mac_address: str) -> bool:
        """Keep a container on the default bridge from escaping the egress rules with a forged MAC.

        Return True if the filter was installed.
        """
        return self._install(
            install_mac_filter, "interface_filter_missing", container_id, pid, mac_address
        )

    def readdress(self, container_id: str, pid: int, mac_address: str) -> bool:
        """Change the MAC address of a running container. Return True on success."""
        return self._install(set_mac_address, "mac_address_not_set", container_id, pid, mac_address)

    def _install(
        self,
        install: Callable[[str, str], None],
        warning: str,
        container_id: str,
        pid: int,
        address: str,
    ) -> bool:
        try:
            with contextlib.ExitStack() as stack:
                process = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, process)
                with open(os.open("cgroup", os.O_RDONLY, dir_fd=process)) as groups:
                    if container_id not in groups.read():
                        return False  # the container has ended, and its pid was reused
                namespace = os.open("ns/net", os.O_RDONLY, dir_fd=process)
                stack.callback(os.close, namespace)
                install(f"/proc/{os.getpid()}/fd/{namespace}", address)
        except FileNotFoundError, ProcessLookupError:
            return False  # the container has ended
        except (OSError, Unavailable) as error:
            if warning not in self._warned:
                log.warning("%s cause=%s", warning, error)
            self._warned.add(warning)
            return False
        return True


def redirect_queries(namespace: str, address: str) -> None:
    """Send a network namespace's queries for the engine's resolver to the gateway of `address`.

    The source is rewritten without NAT, because the kernel does not route packets from 127.0.0.1.
    This also diverts sockets that have already talked to the engine. Raise Unavailable on failure.
    """
    gateway = f"{address.rpartition('.')[0]}.{GATEWAY_NUMBER}"
    query = f"ip daddr {ENGINE_RESOLVER} meta l4proto {{ tcp, udp }} th dport 53"
    # The engine's resolver really listens on random ports, which a container can look up.
    direct = f"ip daddr {ENGINE_RESOLVER} meta l4proto {{ tcp, udp }} th dport != 53"
    reply = f"ip saddr {ENGINE_RESOLVER} meta l4proto {{ tcp, udp }} th sport 53"
    # The priorities are before connection tracking, before the engine's NAT, and after all NAT.
    rules = f"""table ip cube
delete table ip cube
table ip cube {{
  chain query_source {{ type filter hook output priority -300;
    {query} ip saddr set {address}
    {direct} drop
  }}
  chain query_destination {{ type nat hook output priority -110;
    {query} dnat to {gateway}
  }}
  chain reply_destination {{ type filter hook input priority 200;
    {reply} ip daddr {address} ip daddr set 127.0.0.1
  }}
}}
"""
    run("nsenter", f"--net={namespace}", "nft", "-f", "-", text=rules)


def install_filter(namespace: str, address: str) -> None:
    """Allow a network namespace to send packets only from `address`.

    Raise Unavailable on failure.
    """
    _filter_frames(namespace, f"ip saddr {address} accept; arp saddr ip {address} accept")


def set_mac_address(namespace: str, mac_address: str) -> None:
    run("nsenter", f"--net={namespace}", "ip", "link", "set", INTERFACE, "address", mac_address)


def install_mac_filter(namespace: str, mac_address: str) -> None:
    _filter_frames(namespace, f"ether saddr {mac_address} accept")


def _filter_frames(namespace: str, accepted: str) -> None:
    rules = f"""table netdev cube
delete table netdev cube
table netdev cube {{
  chain source {{ type filter hook egress device {INTERFACE} priority 0; policy drop;
    {accepted}
  }}
}}
"""
    run("nsenter", f"--net={namespace}", "nft", "-f", "-", text=rules)
