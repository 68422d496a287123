"""Helpers for unit/api/test_api_forecast.py, which other tests use too."""

from tests.support.builders import World, node_facts


def three() -> World:
    return World(*(node_facts(f"n{number}", number) for number in (1, 2, 3)))
