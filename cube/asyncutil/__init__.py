"""Helpers for asyncio that import nothing else from Cube. See DESIGN.md."""
