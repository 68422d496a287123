"""Combine the agent's TOML file, environment variables and flags into one frozen Config."""

from cube.config.load import build, load, parse_address
from cube.config.settings import Config, LogLevel, Switch

__all__ = ["Config", "LogLevel", "Switch", "build", "load", "parse_address"]
