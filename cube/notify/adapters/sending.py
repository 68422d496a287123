"""The process that checks one URL and sends one message with Apprise.

It reads `[url, message or null]` from standard input, and writes a SendFailure or null.
"""

import contextlib
import logging
import re
import signal
import smtplib
import socket
import ssl
import sys
from typing import Any
from urllib.parse import unquote

import apprise
import msgspec

from cube.model.notifications import SendError, SendFailure
from cube.model.parsing.addresses import PORT_MAX
from cube.ports.notify import Message
from cube.tls import disable_strict_verification

LIFETIME_S = 60  # ends the process if its agent dies before it can enforce a timeout
# services that act on the node itself, or that need a key file
LOCAL_SCHEMES = frozenset(
    {
        "blink1",
        "dbus",
        "gio",
        "glib",
        "gnome",
        "kde",
        "macosx",
        "qt",
        "swiftdialog",
        "syslog",
        "vapid",
        "windows",
    }
)
_FILE_OPTION = re.compile(r"[?&;]\s*(keyfile|subfile|pgp\w*)\s*=", re.IGNORECASE)
_STATUS = re.compile(r"error=([1-5]\d\d)(\d\d)?\b")  # ntfy appends two digits of its own


class _Diagnosis(logging.Handler):
    """A log handler that finds the cause of a failure, which Apprise logs instead of raising."""

    failure = SendFailure(SendError.REJECTED)

    def emit(self, record: logging.LogRecord) -> None:
        if failure := _failure_of(sys.exception()):
            self.failure = failure
        elif status := _STATUS.search(record.getMessage()):
            self.failure = SendFailure(SendError.REJECTED, int(status[1]))


def _failure_of(error: BaseException | None) -> SendFailure | None:
    """Classify an exception by its innermost recognised cause."""
    if error is None:
        return None
    if inner := _failure_of(error.__cause__ or error.__context__):
        return inner
    match error:
        case smtplib.SMTPResponseException():
            return SendFailure(SendError.REJECTED, error.smtp_code)
        case smtplib.SMTPRecipientsRefused():
            return SendFailure(
                SendError.REJECTED, max(code for code, _ in error.recipients.values())
            )
        case smtplib.SMTPNotSupportedError():
            return SendFailure(SendError.REJECTED)
        case socket.gaierror():
            return SendFailure(SendError.NO_ADDRESS)
        case ssl.SSLError():
            return SendFailure(SendError.TLS)
        case TimeoutError():
            return SendFailure(SendError.TIMEOUT)
        case OSError():
            return SendFailure(SendError.UNREACHABLE)
        case _:
            return None


def _send(url: str, message: Message | None) -> SendFailure | None:
    if url.partition(":")[0].lower() in LOCAL_SCHEMES or _FILE_OPTION.search(unquote(url)):
        return SendFailure(SendError.LOCAL)
    # Services open templates and key files as attachments, whatever they call the option.
    files: list[object] = []
    attachments: Any = apprise.AppriseAttachment
    attachments.add = lambda _self, file, *_, **__: files.append(file)
    service = apprise.Apprise.instantiate(url, apprise.AppriseAsset(async_mode=False))
    if files:
        return SendFailure(SendError.LOCAL)
    sender = apprise.Apprise()
    if service is None or not service.enabled or not sender.add(service):
        return SendFailure(SendError.INVALID)
    if not 0 <= (service.port or 0) <= PORT_MAX:  # Apprise accepts any number
        return SendFailure(SendError.INVALID)
    if message is None:
        return None
    # Services refuse a long message, and attachments are disabled above. The worst news comes first.
    if service.overflow_mode != apprise.OverflowMode.SPLIT:
        service.overflow_mode = apprise.OverflowMode.TRUNCATE
    diagnosis = _Diagnosis()
    logger = logging.getLogger("apprise")
    logger.setLevel(logging.DEBUG)
    logger.addHandler(diagnosis)
    is_sent = sender.notify(message.body, message.title, message.level, body_format="text")
    return None if is_sent else diagnosis.failure


def main() -> None:
    signal.alarm(LIFETIME_S)
    disable_strict_verification()
    url, message = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[str, Message | None])
    with contextlib.redirect_stdout(sys.stderr):
        result = _send(url, message)
    sys.stdout.buffer.write(msgspec.json.encode(result))


if __name__ == "__main__":
    main()
