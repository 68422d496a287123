"""Explain to the user why a request failed, probing the port again if necessary."""

import contextlib
import http.client
import socket
import ssl

from cube.client.errors import SshFailed, Unreachable
from cube.model.parsing.addresses import is_loopback
from cube.tls import explain_date_error, is_cut_off, tls_handshake, unauthenticated_context

# how long the probe waits for the handshake, and for the server to reject the missing client
# certificate
PROBE_TIMEOUT_S = 2.0
_UNANSWERED = (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError)
_CLOSED = (*_UNANSWERED, http.client.IncompleteRead)
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST")
_WANTS_CERTIFICATE = "TLSV13_ALERT_CERTIFICATE_REQUIRED"


def cause_of(
    error: Exception, host: str, port: int, *, is_tls: bool, has_ca: bool, is_direct: bool = True
) -> Unreachable | str:
    """Return why a request to the address failed.

    `has_ca` is True if a cluster's CA was given or found. `is_direct` is False if the address is
    one on the far side of ssh, which cannot be probed from here.
    """
    if isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS:
        return Unreachable.NO_HTTPS
    if isinstance(error, ssl.SSLError) and error.reason == _WANTS_CERTIFICATE:
        return Unreachable.RAFT
    # Probe the port only after these errors. A probe is unnecessary if the server sent a partial
    # response or was verified as a cluster node.
    if is_direct and isinstance(error, (*_UNANSWERED, ssl.SSLCertVerificationError)):
        probed = probe_port(host, port)
        if probed is Unreachable.RAFT or (probed and not is_tls):
            return probed
    match error:
        case SshFailed():
            return error.cause
        case _ if isinstance(error, _CLOSED) or is_cut_off(error):
            return Unreachable.CONNECTION_CLOSED
        case ssl.SSLCertVerificationError() if not has_ca:
            return Unreachable.UNKNOWN_CA
        case ssl.SSLCertVerificationError() if dated := explain_date_error(error):
            return dated
        case ssl.SSLCertVerificationError():
            return (
                f"its certificate is not signed by the cluster's CA ({error.verify_message}); if "
                "the CA has been replaced, log in again, or copy ca.crt from a node's data "
                "directory"
            )
        case ssl.SSLError():
            return f"TLS error ({error.reason or error})"
        case ConnectionRefusedError():
            return "connection refused"
        case TimeoutError():
            return Unreachable.TIMED_OUT
        case OSError():
            return error.strerror or str(error)
        case _:
            return f"invalid HTTP response: {error!r}"


def probe_port(host: str, port: int) -> Unreachable | None:
    """Probe a port and return SPEAKS_TLS, RAFT, or None if it does not speak TLS.

    Only the Raft port requires a client certificate. The probe sends nothing but a TLS handshake.
    """
    try:
        plain = socket.create_connection((host, port), PROBE_TIMEOUT_S)
        with tls_handshake(unauthenticated_context(), plain, host) as connection:
            # A short timeout is enough, because a server that requires a client certificate rejects
            # the connection immediately.
            connection.settimeout(0.2 if is_loopback(host) else 0.5)
            with contextlib.suppress(TimeoutError):
                connection.recv(1)
        return Unreachable.SPEAKS_TLS
    except ssl.SSLError as error:
        return Unreachable.RAFT if error.reason == _WANTS_CERTIFICATE else None
    except OSError, ValueError:
        return None
