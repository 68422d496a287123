"""A typed HTTP client for the Cube API."""

from cube.client.base import JSON, TOML
from cube.client.client import Client
from cube.client.errors import ApiProblem, BadAnswer, ClientError, NoAgent, StreamBroken
from cube.client.streams import StreamedEvent

__all__ = [
    "JSON",
    "TOML",
    "ApiProblem",
    "BadAnswer",
    "Client",
    "ClientError",
    "NoAgent",
    "StreamBroken",
    "StreamedEvent",
]
