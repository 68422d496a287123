"""Tests for how the compose compatibility suite infers connections between services."""

from __future__ import annotations

from cube.compose.project import Composed, parse_compose
from cube.compose.surroundings import ProjectInputs
from tests.campaigns.implied import Connection, connections, listening

FILE = b"""
services:
  shop:
    image: shop:1
    command: [serve, --cache, "redis://cache/0"]
    environment:
      STOCK_URL: mysql://me:secret@stock:3307/all
      MAIL_HOST: mail
      MAIL_PORT: "2525"
      OTHER: http://elsewhere.example.com:80
      STOCK_DATABASE: stock
      PEERS: tasks.cache:7000
    depends_on: [stock]
    healthcheck: {test: curl -f http://localhost:8080/ready}
  stock: {image: "mariadb:11"}
  cache: {image: "redis:7"}
  mail: {image: "mail:1"}
  apart: {image: "apart:1", environment: {STOCK_HOST: stock}, networks: [other]}
networks: {other: }
"""


def test_connections_and_listening_ports_are_inferred_from_compose_file() -> None:
    composed = parse_compose(FILE, ProjectInputs(project="p"))
    assert isinstance(composed, Composed)
    found = connections(composed.spec, {})
    assert found == [
        Connection("shop", "cache", 6379, "cache"),
        Connection("shop", "mail", 2525, "mail"),
        Connection("shop", "stock", 3306, "stock"),
        Connection("shop", "stock", 3307, "stock"),
        Connection("shop", "tasks.cache", 7000, "cache"),
    ]
    ports = listening(composed.spec, found)
    assert ports["shop:1"] == {8080}
    assert ports["mariadb:11"] == {3306, 3307}
    assert ports["redis:7"] == {6379, 7000}
