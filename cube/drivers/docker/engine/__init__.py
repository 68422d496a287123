"""Calls and streams to the Docker Engine, with deadlines and error codes."""
