"""Serve the cluster's images to the local Docker Engine.

The registry listens on loopback, where the engine does not require TLS. Every account on the host
can connect to it, so the agent gives the engine a password with each pull. The password is never
stored, and changes whenever the agent starts.
"""

import ipaddress
import logging
import secrets

from aiohttp import web

from cube.agent.listening import LOOPBACK, ApiServer
from cube.api.app import make_local_app
from cube.config import Config
from cube.config.settings import BindSection
from cube.model.parsing.addresses import join_address

_log = logging.getLogger(__name__)


class RegistryPort:
    """The HTTP listener for this node's image registry.

    If a registry port is configured, the listener accepts connections from open() until close().
    """

    def __init__(self, config: Config) -> None:
        self._configured_port = config.images.port
        self._host = _loopback_of(config.bind.address)
        self._server: ApiServer | None = None
        self.password = secrets.token_urlsafe()

    def address(self) -> str:
        """Return the registry's HOST:PORT, or "" if it is not listening."""
        return "" if self._server is None else join_address(self._host, self._server.port)

    async def open(self, api: web.Application) -> None:
        """Start serving images from this node's `api`.

        If another agent is using the configured port, fall back to any free port. Raise Unavailable
        if no port is free.
        """
        if not self._configured_port:
            return
        bind = BindSection(address=self._host, http=self._configured_port)
        server = ApiServer(make_local_app(api, self.password), bind, None, takes_any_port=True)
        await server.open()
        self._server = server
        if server.port != self._configured_port:
            _log.warning(
                "images_port_taken port=%d instead=%s", self._configured_port, self.address()
            )

    async def close(self) -> None:
        if self._server is not None:
            await self._server.close()
            self._server = None


def _loopback_of(address: str) -> str:
    """Return `address` if it is an IPv4 loopback address, or 127.0.0.1 otherwise.

    Several agents on one host may each have their own loopback address. Engines recognise only IPv4
    loopback.
    """
    try:
        own = ipaddress.IPv4Address(address)
    except ValueError:
        return LOOPBACK
    return address if own.is_loopback else LOOPBACK
