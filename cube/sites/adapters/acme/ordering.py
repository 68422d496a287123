"""The subprocess that orders one certificate over ACME, or makes another request.

Only authority.py starts it, as `python -m cube.sites.adapters.acme.ordering`; protocol.py defines
the messages that the two exchange. The steps follow RFC 8555 §7.1. Anything that another leader
would need to resume the order is stored in the cluster before it is sent to the certificate
authority.
"""

import contextlib
import datetime
import os
import signal
import sys
import time
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

import josepy
import msgspec
import requests
from acme import challenges, client, crypto_util, errors, messages
from cryptography import x509
from josepy.jwa import ES256
from josepy.jwk import JWKEC

import cube
from cube.sites.adapters.acme.protocol import (
    Advised,
    Answer,
    Disturbed,
    Done,
    KeepAccount,
    KeepOrder,
    ProcessMessage,
    Refused,
    Request,
    Revoked,
)
from cube.sites.core.acme_interface import (
    ORDER_TIMEOUT_S,
    CertificateOrder,
    Issued,
    RenewalQuery,
    Revocation,
    challenge_name,
)
from cube.tls import disable_strict_verification
from cube.trust.adapters.authority import make_key

REQUEST_TIMEOUT_S = 30
NONCES_MAX = 4  # maximum attempts per request; the ACME library itself tries twice in each attempt
# time allowed for the certificate authority to validate the host name and sign the certificate
ISSUANCE_TIMEOUT_S = 180
MESSAGE_CHARS_MAX = 400
KEY_COMPROMISE = 1  # revocation reason code (RFC 5280 §5.3.1)
# Transient error codes, after which an immediate retry may succeed.
_TRANSIENT_CODES = ("badNonce", "serverInternal")
PAUSE_MS_MAX = 600_000  # an order that is told to wait for longer counts as refused


class _OrderRejectedError(Exception):
    """Raised with a readable message when the order cannot be fulfilled."""


class _RecordMissingError(Exception):
    """Raised with a readable message when a challenge's record has not reached a name server."""


class _RateLimitError(Exception):
    """Raised for a response that asks the client to come back later."""

    def __init__(self, response: requests.Response) -> None:
        self.response = response


def main() -> None:
    """Process one request and exit.

    An alarm signal limits the run time, even if the agent that started this process is killed.
    """
    signal.alarm(int(ORDER_TIMEOUT_S))
    disable_strict_verification()
    order = msgspec.json.Decoder(Request).decode(sys.stdin.buffer.readline())
    _send(_handle_request(order))


def _handle_request(order: Request) -> ProcessMessage:
    try:
        if not order.ca_pem:
            return _run(order, "")
        # Use an in-memory file, because a temporary file would be left behind if this process is
        # killed.
        with open(os.memfd_create("ca"), "wb", buffering=0) as ca_file:
            ca_file.write(order.ca_pem.encode())
            return _run(order, f"/proc/self/fd/{ca_file.fileno()}")
    except _OrderRejectedError as refusal:
        return Refused(str(refusal))
    except _RecordMissingError as error:
        return Disturbed(str(error))
    except _RateLimitError as limit:
        return _classify_limit(order.directory, limit.response)
    except errors.ValidationError as error:
        return Refused(_why_invalid(error.failed_authzrs) or "the CA rejected the name")
    except errors.IssuanceError as error:
        return _classify_error(error.error)
    except messages.Error as error:
        return _classify_error(error)
    except errors.TimeoutError:
        return Disturbed(f"{order.directory} has not completed the order yet")
    except requests.exceptions.SSLError:
        hint = "its CA is not trusted; for a private CA, run cube cluster settings ingress_acme_ca=FILE"
        return Disturbed(f"cannot reach {order.directory}: {hint}")
    except requests.exceptions.RequestException as error:
        return Disturbed(f"cannot reach {order.directory}: {_root_cause_text(error)}")
    except (errors.Error, josepy.errors.Error, ValueError, KeyError) as error:
        return Disturbed(f"{order.directory} is not an ACME server: {_root_cause_text(error)}")


def _run(request: Request, ca_file: str) -> ProcessMessage:
    if isinstance(request, Revocation):
        _revoke(request, ca_file)
        return Revoked()
    if isinstance(request, RenewalQuery):
        return Advised(dict(_renewal_times_ms(request, ca_file)))
    if request.stolen_account_key:
        _deactivate(request, ca_file)
    return Done(_Ordering(request, ca_file).run())


def _connect(directory: str, key_pem: str, ca_file: str) -> client.ClientV2:
    """Return a client that signs its requests with the key."""
    key = JWKEC.load(key_pem.encode())
    net = _Network(key, alg=ES256, user_agent=f"cube/{cube.__version__}", timeout=REQUEST_TIMEOUT_S)
    net.session.hooks["response"].append(_check_limit)  # the library's errors lack the headers
    if ca_file:
        # the requests library accepts a CA file path here as well as a boolean
        net.verify_ssl = ca_file  # type: ignore[assignment]
    return client.ClientV2(client.ClientV2.get_directory(directory, net), net)


def _check_limit(response: requests.Response, **_: object) -> None:
    if response.status_code in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
        raise _RateLimitError(response)


def _renewal_times_ms(query: RenewalQuery, ca_file: str) -> Iterator[tuple[str, int]]:
    acme = _connect(query.directory, make_key(), ca_file)  # these requests are not signed
    for name, pem in query.pems.items():
        with contextlib.suppress(errors.ARIError):  # the authority may not know this certificate
            if renew_at := acme.renewal_time(pem.encode())[0]:
                yield name, int(renew_at.timestamp() * 1000)


def _revoke(revocation: Revocation, ca_file: str) -> None:
    """Revoke a certificate with its own key, which needs no account (RFC 8555 §7.6)."""
    certificate = x509.load_pem_x509_certificate(revocation.pem.encode())
    try:
        _connect(revocation.directory, revocation.pem, ca_file).revoke(certificate, KEY_COMPROMISE)
    except messages.Error as error:
        if error.code != "alreadyRevoked":
            raise


def _deactivate(order: CertificateOrder, ca_file: str) -> None:
    """Deactivate the compromised account if it still exists at the authority (RFC 8555 §7.3.6)."""
    acme = _connect(order.directory, order.stolen_account_key, ca_file)
    try:
        unknown = messages.RegistrationResource(body=messages.Registration())
        acme.deactivate_registration(acme.query_registration(unknown))
    except messages.Error as error:
        if error.code not in ("accountDoesNotExist", "unauthorized"):
            raise


def _send(message: ProcessMessage) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
    sys.stdout.buffer.flush()


def _send_and_wait(message: ProcessMessage) -> None:
    """Send a message to the agent and wait until the cluster has stored its data.

    Exit if the agent is no longer running.
    """
    _send(message)
    if not sys.stdin.buffer.readline():
        sys.exit(1)


class _Network(client.ClientNetwork):
    def post(self, *args: Any, **kwargs: Any) -> requests.Response:
        """Send a POST request, retrying if the nonce is rejected (RFC 8555 §6.5).

        An authority with many servers may not recognise its own nonce.
        """
        for _ in range(NONCES_MAX - 1):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **kwargs)


class _Ordering:
    def __init__(self, order: CertificateOrder, ca_file: str) -> None:
        self._order = order
        account_key = order.account_key
        if not account_key:
            account_key = make_key()
            _send_and_wait(KeepAccount(account_key))
        self._key = JWKEC.load(account_key.encode())
        self._acme = _connect(order.directory, account_key, ca_file)
        self._net = self._acme.net

    def run(self) -> Issued:
        self._sign_in()
        key_pem = self._order.certificate_key
        acme_order = self._resume_order()
        if acme_order is None:
            key_pem = make_key()
            csr = crypto_util.make_csr(key_pem.encode(), [self._order.name])
            acme_order = self._acme.new_order(csr)
            _send_and_wait(KeepOrder(acme_order.uri, key_pem))
        self._answer_challenges(acme_order)
        deadline = datetime.datetime.now() + datetime.timedelta(seconds=ISSUANCE_TIMEOUT_S)  # noqa: DTZ005 - acme needs naive time
        if acme_order.body.status != messages.STATUS_VALID:
            acme_order = self._acme.poll_authorizations(acme_order, deadline)
            acme_order = self._acme.finalize_order(acme_order, deadline)
        else:
            acme_order = self._acme.poll_finalization(acme_order, deadline)
        return _issued(acme_order.fullchain_pem, key_pem)

    def _sign_in(self) -> None:
        """Make sure that the account exists and has the current email address."""
        email = self._order.email
        if self._acme.external_account_required():
            raise _OrderRejectedError(
                f"{self._order.directory} requires external account binding, which is not supported"
            )
        wanted = messages.NewRegistration.from_data(
            email=email or None, terms_of_service_agreed=True
        )
        try:
            self._acme.new_account(wanted)
        except errors.ConflictError as known:
            account = messages.RegistrationResource(body=wanted, uri=known.location)
            account = self._acme.query_registration(account)
            if email and email not in account.body.emails:
                changed = messages.Registration.from_data(email=email)
                self._acme.update_registration(account, changed)

    def _resume_order(self) -> messages.OrderResource | None:
        """Return the order that a previous leader started, or None if it cannot be resumed."""
        order = self._order
        if not order.order_url or not order.certificate_key:
            return None
        try:
            body = messages.Order.from_json(self._post_as_get(order.order_url).json())
        except messages.Error as error:
            if error.code in _TRANSIENT_CODES:
                raise
            return None
        except errors.ClientError as error:
            if _status(error) != 404:
                raise
            return None
        authorizations = [
            messages.AuthorizationResource(
                body=messages.Authorization.from_json(self._post_as_get(url).json()), uri=url
            )
            for url in body.authorizations
        ]
        if body.status == messages.STATUS_INVALID:
            if why := _why_invalid(authorizations):
                raise _OrderRejectedError(why)
            return None
        csr = crypto_util.make_csr(order.certificate_key.encode(), [order.name])
        return messages.OrderResource(
            body=body, uri=order.order_url, authorizations=authorizations, csr_pem=csr
        )

    def _post_as_get(self, url: str) -> requests.Response:
        nonce_url = self._acme.directory["newNonce"]
        return self._net.post(url, None, new_nonce_url=nonce_url)

    def _answer_challenges(self, found: messages.OrderResource) -> None:
        """Publish the challenge responses and ask the authority to validate them."""
        kind = challenges.DNS01 if self._order.dns_zone else challenges.HTTP01
        for authorization in found.authorizations:
            if authorization.body.status != messages.STATUS_PENDING:
                continue
            offered = [
                entry for entry in authorization.body.challenges if isinstance(entry.chall, kind)
            ]
            if not offered:
                raise _OrderRejectedError(f"{self._order.directory} does not offer {kind.typ}")
            response, text = offered[0].response_and_validation(self._key)
            _send_and_wait(Answer(offered[0].chall.encode("token"), text))
            if offered[0].status == messages.STATUS_PENDING:
                if self._order.dns_zone:
                    self._await_record(text)
                self._acme.answer_challenge(offered[0], response)

    def _await_record(self, value: str) -> None:
        from cube.sites.adapters.acme.propagation import await_record, name_servers

        name = challenge_name(self._order.name)
        lacking = await_record(name_servers(self._order.dns_zone), name, value)
        if lacking and not self._order.is_overdue:
            raise _RecordMissingError(f"{lacking} does not have the TXT record {name} yet")


def _issued(chain: str, key_pem: str) -> Issued:
    certificate = x509.load_pem_x509_certificate(chain.encode())
    return Issued(
        chain=chain,
        key=key_pem,
        from_ms=int(certificate.not_valid_before_utc.timestamp() * 1000),
        until_ms=int(certificate.not_valid_after_utc.timestamp() * 1000),
    )


def _why_invalid(asked: list[messages.AuthorizationResource]) -> str:
    return "; ".join(_details(asked))[:MESSAGE_CHARS_MAX]


def _details(asked: list[messages.AuthorizationResource]) -> Iterator[str]:
    for entry in asked:
        for challenge in entry.body.challenges:
            if challenge.error is not None:
                yield _text(challenge.error)


def _classify_error(error: messages.Error) -> ProcessMessage:
    if error.code in _TRANSIENT_CODES:
        return Disturbed(_text(error))
    return Refused(_text(error))


def _classify_limit(directory: str, response: requests.Response) -> ProcessMessage:
    """Let's Encrypt says `rateLimited` both when it is busy (503) and at a limit (429)."""
    try:
        text = _text(messages.Error.from_json(response.json()))
    except ValueError, TypeError, josepy.errors.Error:
        text = f"{directory} answers HTTP {response.status_code}"
    retry_at = client.ClientV2.retry_after(response, default=0)
    wait_ms = max(0, int((retry_at.timestamp() - time.time()) * 1000))
    if response.status_code == HTTPStatus.SERVICE_UNAVAILABLE or 0 < wait_ms <= PAUSE_MS_MAX:
        return Disturbed(text, min(wait_ms, PAUSE_MS_MAX))
    return Refused(text, wait_ms)


def _text(error: messages.Error) -> str:
    """Return the error's message, including the details for each host name."""
    parts = [error.detail or error.title or error.description or error.typ]
    parts += [entry.detail for entry in error.subproblems or () if entry.detail]
    return "; ".join(parts)[:MESSAGE_CHARS_MAX]


def _status(error: BaseException) -> int:
    """Return the HTTP status of a response that was not ACME JSON, or 0 for other errors."""
    response = next(iter(error.args), None)
    return response.status_code if isinstance(response, requests.Response) else 0


def _root_cause_text(error: Exception) -> str:
    """Describe the root cause of an error. The requests library wraps it in several exceptions."""
    cause: BaseException = error
    while inner := cause.__cause__ or cause.__context__:
        cause = inner
    if status := _status(cause):
        return f"HTTP {status}"
    message = cause.strerror if isinstance(cause, OSError) else None
    return " ".join((message or str(cause)).split())[:MESSAGE_CHARS_MAX] or type(error).__name__


if __name__ == "__main__":
    main()
