"""Describe a site's port to which the proxy cannot connect.

A task does not serve while that port is closed, whatever its health checks say. This is kept apart
from its health, because it restarts nothing and does not delay the groups that depend on the task.
"""

import msgspec

from cube.model.units import listed

OTHER_PORTS_MAX = 4
ADDRESS_CHARS_MAX = 45  # the longest IPv6 address
PORT_CLOSED = "port_closed"  # the reason that the API shows for such a task


class ClosedPort(msgspec.Struct, frozen=True, gc=False):
    """The port that a task's sites lead to, and where the task listens instead.

    `port` is 0 if the sites use the image's port, and the image exposes none.
    """

    port: int
    address: str = ""  # where the task listens on `port`, out of the proxy's reach
    other_ports: tuple[int, ...] = ()
    was_open: bool = False  # whether the attempt has counted as reachable before
    is_redirecting: bool = False  # the port is open, but redirects the front page in a circle

    def bounded(self) -> ClosedPort:
        address = self.address[:ADDRESS_CHARS_MAX]
        other_ports = self.other_ports[:OTHER_PORTS_MAX]
        return msgspec.structs.replace(self, address=address, other_ports=other_ports)

    def describe(self) -> str:
        """Return the likely cause, as a clause about the task."""
        if self.is_redirecting:
            return (
                "it redirects its site to itself for ever; behind a proxy, an application gets "
                "plain HTTP, so make it trust X-Forwarded-Proto"
            )
        if not self.port:
            return "its image exposes no port, so its site needs one in `expose`"
        if self.address:
            host = f"[{self.address}]" if ":" in self.address else self.address
            return (
                f"it listens only on {host}:{self.port}, which the proxy cannot reach; "
                "make it listen on 0.0.0.0"
            )
        if self.other_ports:
            noun = "port" if len(self.other_ports) == 1 else "ports"
            ports = listed([str(port) for port in self.other_ports], OTHER_PORTS_MAX)
            return f"it listens on {noun} {ports}, while its site leads to port {self.port}"
        when = "any more" if self.was_open else "yet"
        return f"nothing listens on its site's port {self.port} {when}"
