"""The cluster's images for this host's own engine: on loopback, where every engine needs no TLS."""

from __future__ import annotations

import ipaddress
import logging

from aiohttp import web

from cube.agent.listening import LOOPBACK, ApiServer
from cube.api.app import make_local_app
from cube.config import Config
from cube.config.settings import BindSection
from cube.model.parsing.addresses import join_address

_log = logging.getLogger(__name__)


class RegistryPort:
    """Listens from open() to close(), if the configuration has a port for it."""

    def __init__(self, config: Config) -> None:
        self._wanted = config.images.port
        self._host = _loopback_of(config.bind.address)
        self._server: ApiServer | None = None

    def address(self) -> str:
        """HOST:PORT; empty while it does not listen."""
        return "" if self._server is None else join_address(self._host, self._server.port)

    async def open(self, api: web.Application) -> None:
        """`api` is this node's. Where another agent has the port, it listens on any that is free. Raises
        Unavailable: there is none."""
        if not self._wanted:
            return
        bind = BindSection(address=self._host, http=self._wanted)
        server = ApiServer(make_local_app(api), bind, None, takes_any_port=True)
        await server.open()
        self._server = server
        if server.port != self._wanted:
            _log.warning("images_port_taken port=%d instead=%s", self._wanted, self.address())

    async def close(self) -> None:
        if self._server is not None:
            await self._server.close()
            self._server = None


def _loopback_of(address: str) -> str:
    """The agent's own where it has one: several on one host may each have theirs. Engines know IPv4's."""
    try:
        own = ipaddress.IPv4Address(address)
    except ValueError:
        return LOOPBACK
    return address if own.is_loopback else LOOPBACK
