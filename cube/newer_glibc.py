"""Add the `os` and `signal` functions that Python lacks when it is built for glibc 2.17.

conda-forge builds Python for that version, and the single-file build contains that Python. The
replacements behave like the standard library's, and call the host's glibc (2.27 or newer).
"""

import _signal  # type: ignore[import-not-found]
import ctypes
import os
import sys

_LIBC = ctypes.CDLL(None, use_errno=True)
# These system calls have the same numbers on all architectures.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_P_PIDFD = 3
_SETSIGDEF, _SETSIGMASK, _SETSID = 0x04, 0x08, 0x80  # flags for posix_spawnattr_setflags
# This holds a posix_spawnattr_t (336 bytes), posix_spawn_file_actions_t (80) or sigset_t (128).
_STRUCT_BYTES = 512
_spawn = os.posix_spawn


def install() -> None:
    """Add the functions to the standard library's modules."""
    vars(os).update(
        P_PIDFD=_P_PIDFD, memfd_create=memfd_create, pidfd_open=pidfd_open, posix_spawn=posix_spawn
    )
    # Supervisors save memory by not importing `signal`, which copies its names from `_signal`.
    for module in (_signal, sys.modules.get("signal", _signal)):
        vars(module)["pidfd_send_signal"] = pidfd_send_signal


def _checked(result):
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def memfd_create(name, flags=1):
    return _checked(_LIBC.memfd_create(os.fsencode(name), flags))


def pidfd_open(pid, flags=0):
    return _checked(_LIBC.syscall(_PIDFD_OPEN, pid, flags))


def pidfd_send_signal(pidfd, signalnum, siginfo=None, flags=0):
    _checked(_LIBC.syscall(_PIDFD_SEND_SIGNAL, pidfd, int(signalnum), None, flags))


def posix_spawn(path, argv, env, *, setsid=False, **more):
    spawn = _spawn_session if setsid else _spawn
    return spawn(path, argv, env, **more)


def _spawn_session(path, argv, env, *, file_actions=(), setsigmask=None, setsigdef=None):
    """Spawn a process as the leader of a new session. The only file action supported is dup2."""
    attributes, actions = (ctypes.create_string_buffer(_STRUCT_BYTES) for _ in range(2))
    _LIBC.posix_spawnattr_init(attributes)
    _LIBC.posix_spawn_file_actions_init(actions)
    flags = _SETSID
    if setsigmask is not None:
        flags |= _SETSIGMASK
        _LIBC.posix_spawnattr_setsigmask(attributes, _signals(setsigmask))
    if setsigdef is not None:
        flags |= _SETSIGDEF
        _LIBC.posix_spawnattr_setsigdefault(attributes, _signals(setsigdef))
    _LIBC.posix_spawnattr_setflags(attributes, ctypes.c_short(flags))
    for kind, fd, as_fd in file_actions:
        assert kind == os.POSIX_SPAWN_DUP2
        _LIBC.posix_spawn_file_actions_adddup2(actions, fd, as_fd)
    pid = ctypes.c_int()
    c_argv = _strings(map(os.fsencode, argv))
    c_env = _strings(os.fsencode(name) + b"=" + os.fsencode(value) for name, value in env.items())
    program = os.fsencode(path)
    failed = _LIBC.posix_spawn(ctypes.byref(pid), program, actions, attributes, c_argv, c_env)
    _LIBC.posix_spawn_file_actions_destroy(actions)
    _LIBC.posix_spawnattr_destroy(attributes)
    if failed:
        raise OSError(failed, os.strerror(failed), path)
    return pid.value


def _signals(numbers):
    signal_set = ctypes.create_string_buffer(_STRUCT_BYTES)
    _LIBC.sigemptyset(signal_set)
    for number in numbers:
        _LIBC.sigaddset(signal_set, int(number))
    return signal_set


def _strings(texts):
    found = [*texts, None]
    return (ctypes.c_char_p * len(found))(*found)
