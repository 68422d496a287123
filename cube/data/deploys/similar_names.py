"""Recognize a volume's name that was probably meant to be another."""

import re


def is_similar(job: str, first: str, second: str) -> bool:
    """Return True if two names differ by one typo at most, with or without the job's prefix.

    Case and punctuation are ignored.
    """
    job, first, second = (re.sub("[^a-z0-9]", "", one.lower()) for one in (job, first, second))
    return _is_typo(first, second) or _is_typo(first.removeprefix(job), second.removeprefix(job))


def _is_typo(first: str, second: str) -> bool:
    """Return True if at most one character was added, dropped, changed or swapped with the next."""
    while first and first[:1] == second[:1]:
        first, second = first[1:], second[1:]
    is_swapped = first[:2] == second[:2][::-1] and first[2:] == second[2:]
    return is_swapped or first[1:] in (second, second[1:]) or first == second[1:]
