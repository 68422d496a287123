"""Modules that the build puts next to the standard library. They cannot import Cube."""
