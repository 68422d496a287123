"""Send API requests and decode the responses. The routes are defined in client.py."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Self
from urllib.parse import quote

import msgspec

from cube.client.credentials import Credentials
from cube.client.errors import BadAnswer
from cube.client.retries import ReadRetries
from cube.client.transport import Address, Request, Transport, random_key
from cube.model.views.answers import Page

TIMEOUT_S = 30.0  # longer than the server ever waits while handling an ordinary request
PAGE_LIMIT = "1000"
JSON = "application/json"
TOML = "application/toml"


class BaseClient:
    """The base class of the API client.

    It tries each of `addresses` in turn, and sends later requests to the address that responded.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        credentials: Credentials | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        """Initialize the client, and raise ValueError if an address is invalid."""
        self._transport = Transport(list(addresses), credentials or Credentials(), timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._transport.close()

    @property
    def address(self) -> Address:
        """Return the address of the agent that responded most recently.

        Return the first address if no agent has responded yet.
        """
        return self._transport.first

    @property
    def addresses(self) -> tuple[Address, ...]:
        """Return all addresses in the order in which they are tried."""
        return self._transport.addresses

    @property
    def has_answered(self) -> bool:
        return self._transport.has_answered

    @property
    def has_quorum(self) -> bool | None:
        """Return whether the cluster had a quorum according to the last response.

        Return None if there has been no response yet.
        """
        return self._transport.has_quorum

    def on_no_quorum(self, callback: Callable[[], None]) -> None:
        """Register a callback that runs if the first response reports that there is no quorum.

        The callback runs at most once, before the method that made the request returns.
        """
        self._transport.on_no_quorum = callback

    def keep_trying(self, limit_s: float, callback: Callable[[], object]) -> None:
        """Retry reads for up to `limit_s` seconds when no agent responds. See `ReadRetries`.

        After this call, the `on_no_quorum` callback also runs if a later response reports no
        quorum.
        """
        self._transport.retries = ReadRetries(limit_s, callback)

    @property
    def scheme(self) -> str:
        """Return the URL scheme (http or https) of the agent that responded most recently."""
        return self._transport.scheme

    def read_raw(self, path: str, **query: str) -> bytes:
        """Return the unparsed response body of a GET request, for `-o json`.

        `path` is percent-encoded here, because it may contain user input.
        """
        quoted_path = quote(path, safe="/%")  # keep existing percent-escapes
        return self._transport.send(Request("GET", quoted_path, given(**query))).body

    def read_list(self, path: str) -> list[dict[str, Any]]:
        """Return the items from all pages of a list, as plain dicts."""
        return self._all(path, Page[dict[str, Any]])

    def _send[T](self, request: Request, shape: type[T]) -> T:
        return _decode(self._transport.send(request).body, shape)

    def _get[T](self, path: str, shape: type[T], query: dict[str, str] | None = None) -> T:
        return self._send(Request("GET", path, query or {}), shape)

    def _plan[T](
        self,
        path: str,
        shape: type[T],
        data: bytes,
        content_type: str,
        query: dict[str, str] | None = None,
    ) -> T:
        headers = {"Content-Type": content_type}
        request = Request("POST", path, query or {}, data, headers, reads=True)
        return _decode(self._transport.send(request).body, shape)

    def _all[T](self, path: str, shape: type[Page[T]], **filters: str) -> list[T]:
        """Fetch every page of a paginated list and return all of the items."""
        query = {**given(**filters), "limit": PAGE_LIMIT}
        items: list[T] = []
        while True:
            page = self._get(path, shape, query)
            items.extend(page.items)
            if page.next is None:
                return items
            query["cursor"] = page.next

    def _write[T](
        self,
        method: str,
        path: str,
        shape: type[T],
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        query: dict[str, str] | None = None,
        timeout_s: float = 0.0,
    ) -> T:
        keyed = {"Idempotency-Key": random_key(), **(headers or {})}
        request = Request(method, path, query or {}, data, keyed, timeout_s=timeout_s)
        return _decode(self._transport.send(request).body, shape)

    def _write_json[T](
        self, method: str, path: str, shape: type[T], value: object, timeout_s: float = 0.0
    ) -> T:
        data = msgspec.json.encode(value)
        return self._write(method, path, shape, data, {"Content-Type": JSON}, timeout_s=timeout_s)


def _decode[T](body: bytes, shape: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=shape)
    except msgspec.MsgspecError as error:
        raise BadAnswer(f"cannot parse the agent's response: {error}") from None


def given(**query: str) -> dict[str, str]:
    return {name: value for name, value in query.items() if value}
