"""Helpers for contract/docker/test_transfer.py, which other tests use too."""

import os

ODD_NAMES = ("line\nbreak", "-x", "#comment", " a  b ", "*[?\\", os.fsdecode(b"\xff"))
