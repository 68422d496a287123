"""Helpers for e2e/trust/test_trust.py, which other tests use too."""

import ssl
import urllib.error
import urllib.request


def status_of(url: str, context: ssl.SSLContext, token: str = "") -> int:
    """Return the HTTP status of a GET request. Raise OSError if the TLS handshake fails."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    try:
        request = urllib.request.Request(url, headers=headers)
        with urllib.request.urlopen(request, timeout=15, context=context) as answer:
            status: int = answer.status
            return status
    except urllib.error.HTTPError as error:
        return error.code
