"""Parse signals in the forms that Docker accepts: `SIGTERM`, `term`, `15`, `SIGRTMIN+3`.

The numbers are those of Linux on x86 and ARM, regardless of the current platform.
"""

import re

_STANDARD = (  # in order of signal number, starting at 1
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE",
    "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ",
    "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
)  # fmt: skip
_NUMBERS = {name: number for number, name in enumerate(_STANDARD, 1)} | {
    "IOT": 6,
    "CLD": 17,
    "POLL": 29,
}
REAL_TIME_MIN, REAL_TIME_MAX = 34, 64  # the C library reserves signals 32 and 33
_LAST_FROM_MIN = 49  # Docker names signal 49 SIGRTMIN+15 and signal 50 SIGRTMAX-14
_REAL_TIME = re.compile(r"RTMIN(?:\+([0-9]{1,2}))?|RTMAX(?:-([0-9]{1,2}))?")
ACCEPTED = "SIGTERM, SIGINT, SIGQUIT, SIGHUP, SIGUSR1, SIGRTMIN+3, …, or a number from 1 to 64"


def signal_number(text: str) -> int | None:
    """Return the signal's number, or None if there is no such signal."""
    if not text.isascii():  # upper() maps some non-ASCII letters to ASCII
        return None
    if text.isdecimal():
        return int(text) if len(text) <= 3 and 0 < int(text) <= REAL_TIME_MAX else None
    name = text.upper().removeprefix("SIG")
    match = _REAL_TIME.fullmatch(name)
    if match is None:
        return _NUMBERS.get(name)
    is_from_min = name.startswith("RTMIN")
    number = (
        REAL_TIME_MIN + int(match[1] or 0) if is_from_min else REAL_TIME_MAX - int(match[2] or 0)
    )
    return number if REAL_TIME_MIN <= number <= REAL_TIME_MAX else None


def signal_name(text: str) -> str:
    """Return the canonical signal name used in specs, or an empty string for an unknown signal."""
    number = signal_number(text)
    if number is None:
        return ""
    if number <= len(_STANDARD):
        return f"SIG{_STANDARD[number - 1]}"
    if number < REAL_TIME_MIN:
        return str(number)
    if number <= _LAST_FROM_MIN:
        return f"SIGRTMIN+{number - REAL_TIME_MIN}".removesuffix("+0")
    return f"SIGRTMAX-{REAL_TIME_MAX - number}".removesuffix("-0")
