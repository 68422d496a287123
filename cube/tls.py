"""Create all of Cube's TLS contexts. These contexts treat truncated connections as errors.

Callers decide which peers to trust. The module is in its own layer because both the adapters and
the client need it, and neither may import the other. It depends only on `ssl`, not on the rest of
Cube.
"""

import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

# descriptions of date errors, keyed by OpenSSL verification error code (x509_vfy.h)
_DATE_ERRORS = {9: "is not valid yet", 10: "has expired"}


def new_context(protocol: int) -> ssl.SSLContext:
    """Return a TLS context that trusts no CA yet. A client context checks host names.

    A connection that ends without the peer's close_notify raises SSLError, because an attacker may
    have truncated it.

    The context uses OpenSSL's default verify flags.
    `ssl.create_default_context()` is stricter: it rejects certificates that lack an
    authority key identifier, and manually configured servers often use such certificates.
    """
    context = _Context(protocol)
    # Some Python builds, such as Debian 12's, set this option by default. The option does not exist
    # before OpenSSL 3.
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
    return context


def client_context(ca_file: str | Path | None) -> ssl.SSLContext:
    """Return a client context that verifies servers and their host names against a CA.

    Use the system's CAs if `ca_file` is None. Raise OSError (or its subclass SSLError) if the file
    contains no certificate.
    """
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    if ca_file is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(cafile=ca_file)
    return context


def disable_strict_verification() -> None:
    """Make this process's libraries accept the same certificates as `new_context` does.

    requests and Apprise create their own contexts, with VERIFY_X509_STRICT. Chains, dates and host
    names are still checked without it.
    """
    flags = vars(ssl.SSLContext)["verify_flags"]

    def set_flags(context: ssl.SSLContext, value: int) -> None:
        flags.fset(context, value & ~ssl.VERIFY_X509_STRICT)

    ssl.SSLContext.verify_flags = flags.setter(set_flags)


def unauthenticated_context() -> ssl.SSLContext:
    """Return a client context that accepts any certificate.

    Use it only to identify a server, never to send secrets.
    """
    context = new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def tls_handshake(context: ssl.SSLContext, connection: socket.socket, host: str) -> ssl.SSLSocket:
    """Perform the TLS handshake and return the wrapped socket. Close the socket on failure.

    Raise OSError if the handshake fails, and ValueError if the host name is invalid.
    """
    try:
        return context.wrap_socket(connection, server_hostname=host)
    except BaseException:
        connection.close()
        raise


def wrap_nonblocking(
    context: ssl.SSLContext, connection: socket.socket, *, is_server: bool
) -> ssl.SSLSocket:
    """Return the wrapped socket, whose handshake is left to the caller. Close it on failure."""
    with connection:  # wrapping detaches it
        return context.wrap_socket(connection, is_server, do_handshake_on_connect=False)


def explain_date_error(error: BaseException | None) -> str:
    """Explain an error about an expired or not yet valid certificate. Return "" for other errors.

    The usual cause is a wrong clock.
    """
    problem = _DATE_ERRORS.get(getattr(error, "verify_code", 0), "")
    if not problem:
        return ""
    local_time = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
    return f"its certificate {problem}, or this host's clock is wrong: it shows {local_time}"


def is_cut_off(error: BaseException) -> bool:
    """Return True if the connection ended without the peer's close_notify."""
    return isinstance(error, ssl.SSLEOFError)


class _Socket(ssl.SSLSocket):
    """A socket whose failure does not affect the thread's other connections.

    With a recent OpenSSL, Python leaves a failed system call in the thread's error queue. Any
    socket of that thread then raises the same error as soon as it would have to wait.
    """

    def do_handshake(self, block: bool = False) -> None:
        _isolated(super().do_handshake, block)

    def read(self, len: int = 1024, buffer: Any = None) -> Any:  # noqa: A002 - as in the base class
        return _isolated(super().read, len, buffer)

    def send(self, data: Any, flags: int = 0) -> int:
        return _isolated(super().send, data, flags)

    def unwrap(self) -> socket.socket:
        return _isolated(super().unwrap)


def _isolated[T](call: Callable[..., T], *arguments: object) -> T:
    try:
        return call(*arguments)
    except OSError as error:
        if not isinstance(error, ssl.SSLError | TimeoutError):
            # Creating a connection object is the only way to make Python clear the queue.
            unauthenticated_context().wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO())
        raise


class _Context(ssl.SSLContext):
    sslsocket_class = _Socket

    def wrap_socket(
        self,
        sock: socket.socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        # By default, Python treats a truncated connection as a normal end of stream.
        suppress_ragged_eofs: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLSocket:
        return super().wrap_socket(
            sock,
            server_side,
            do_handshake_on_connect,
            suppress_ragged_eofs,
            server_hostname,
            session,
        )
