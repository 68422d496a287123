"""Why a request failed, as a sentence for people. It may connect a second time to find out."""

from __future__ import annotations

import contextlib
import http.client
import socket
import ssl

from cube.client.errors import NO_HTTPS, RAFT, SPEAKS_TLS, UNKNOWN_CA
from cube.model.parsing.addresses import is_loopback
from cube.tls import greet, is_cut_off, stranger_context, why_not_dated

LOOK_S = 2.0  # for a handshake, and for the goodbye of a port that wants a certificate
_UNANSWERED = (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError)
_CLOSED = (*_UNANSWERED, http.client.IncompleteRead)
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST")
_WANTS_CERTIFICATE = "TLSV13_ALERT_CERTIFICATE_REQUIRED"


def cause_of(error: Exception, host: str, port: int, *, is_tls: bool, has_ca: bool) -> str:
    """Why a request to that address failed. `has_ca`: the CA of a cluster was given or found."""
    if isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS:
        return NO_HTTPS
    if isinstance(error, ssl.SSLError) and error.reason == _WANTS_CERTIFICATE:
        return RAFT
    # Who has answered half, or proved to be a node, is no stranger.
    if isinstance(error, (*_UNANSWERED, ssl.SSLCertVerificationError)):
        found = look(host, port)
        if found == RAFT or (found and not is_tls):
            return found
    match error:
        case _ if isinstance(error, _CLOSED) or is_cut_off(error):
            return "the connection was closed"
        case ssl.SSLCertVerificationError() if not has_ca:
            return UNKNOWN_CA
        case ssl.SSLCertVerificationError() if dated := why_not_dated(error):
            return dated
        case ssl.SSLCertVerificationError():
            return (
                f"it is not a node of the cluster whose CA is known here ({error.verify_message}); if that "
                "CA was replaced since, log in again, or copy ca.crt from the data directory of a node"
            )
        case ssl.SSLError():
            return f"no HTTPS ({error.reason or error})"
        case ConnectionRefusedError():
            return "connection refused"
        case TimeoutError():
            return "timed out"
        case OSError():
            return error.strerror or str(error)
        case _:
            return f"not HTTP: {error!r}"


def look(host: str, port: int) -> str:
    """SPEAKS_TLS; RAFT, which alone insists on a certificate of the asker; empty: no TLS. Nothing is told
    but that somebody speaks TLS."""
    try:
        plain = socket.create_connection((host, port), LOOK_S)
        with greet(stranger_context(), plain, host) as connection:
            connection.settimeout(0.2 if is_loopback(host) else 0.5)  # the refusal comes at once
            with contextlib.suppress(TimeoutError):
                connection.recv(1)
        return SPEAKS_TLS
    except ssl.SSLError as error:
        return RAFT if error.reason == _WANTS_CERTIFICATE else ""
    except (OSError, ValueError):
        return ""
