"""The address, password and credentials of the restic repository that holds the backups.

The credentials pass an allow-list, so they cannot make restic run a program or read a file. Viewers
can read the address, so it may not hold a password. For `sftp:`, Cube writes ssh's configuration.
rclone has too many options for an allow-list, so only its container really confines it.
"""

import base64
import contextlib
import re
from urllib.parse import quote

from cube.model.dns import DNS_SECRET, parse_options

# The names of these secrets contain a slash, so no job can use them. Only operators can set them.
PASSWORD_SECRET = "backup/password"
CREDENTIALS_SECRET = "backup/credentials"  # lines of KEY=VALUE for restic's environment
BACKUP_SECRETS = (PASSWORD_SECRET, CREDENTIALS_SECRET)

ADDRESS_CHARS_MAX = 1_000
ADDRESS_EXAMPLE = "s3:https://s3.example.com/bucket"
BANDWIDTH_BYTES_PER_S_MIN = 1024  # rsync and restic count in KiB per second

# The variables that restic's backends read. Variables that name a file or a program are left out.
CREDENTIAL_KEYS = frozenset(
    {
        "AWS_ACCESS_KEY_ID",
        "AWS_DEFAULT_REGION",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AZURE_ACCOUNT_KEY",
        "AZURE_ACCOUNT_NAME",
        "AZURE_ACCOUNT_SAS",
        "AZURE_ENDPOINT_SUFFIX",
        "B2_ACCOUNT_ID",
        "B2_ACCOUNT_KEY",
        "GOOGLE_ACCESS_TOKEN",
        "GOOGLE_PROJECT_ID",
        "OS_APPLICATION_CREDENTIAL_ID",
        "OS_APPLICATION_CREDENTIAL_NAME",
        "OS_APPLICATION_CREDENTIAL_SECRET",
        "OS_AUTH_TOKEN",
        "OS_AUTH_URL",
        "OS_PASSWORD",
        "OS_PROJECT_DOMAIN_ID",
        "OS_PROJECT_DOMAIN_NAME",
        "OS_PROJECT_NAME",
        "OS_REGION_NAME",
        "OS_STORAGE_URL",
        "OS_TENANT_ID",
        "OS_TENANT_NAME",
        "OS_TRUST_ID",
        "OS_USERNAME",
        "OS_USER_DOMAIN_ID",
        "OS_USER_DOMAIN_NAME",
        "OS_USER_ID",
        "RESTIC_REST_PASSWORD",
        "RESTIC_REST_USERNAME",
        "SSH_HOST_KEY",  # a line of known_hosts
        "SSH_PRIVATE_KEY",  # a key file in base64
        "ST_AUTH",
        "ST_KEY",
        "ST_USER",
    }
)

_BACKENDS = ("s3", "b2", "azure", "gs", "swift", "rest", "sftp", "rclone")
_ADDRESS = re.compile(r"[a-z0-9]+:[!-~]+")
_REST = re.compile(r"(rest:https?://)(.+)")
# The user and the host become arguments of ssh, so they must not look like options.
_SSH_LOGIN = r"\w[\w.-]*@[A-Za-z0-9][A-Za-z0-9.-]*"
_SFTP = re.compile(rf"sftp:({_SSH_LOGIN}:|//{_SSH_LOGIN}(:[0-9]{{1,5}})?/)[\w./+-]+")
_HOST_KEY = re.compile(r"(?:\S+ )?((?:ssh|ecdsa)-[a-z0-9-]+ [A-Za-z0-9+/]+=*)(?: .*)?")
_RCLONE = re.compile(r"rclone:([A-Za-z0-9]+):.*")
_RCLONE_KEY = re.compile(r"RCLONE_CONFIG_[A-Z0-9]+_[A-Z0-9_]+")
_RCLONE_UNSAFE = ("_COMMAND", "_SSH", "_FILE")  # these options name a program or a file
_DIRECTORY = re.compile(r"(/[A-Za-z0-9_][A-Za-z0-9_.+-]*)+/?")
_KEY = re.compile(r"[A-Z][A-Z0-9]*(_[A-Z0-9]+)+")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


def address_error(address: str) -> str:
    """Return why the text cannot be a repository's address, or "" if it can.

    The message never quotes the address, which may contain a password.
    """
    backend = address.partition(":")[0]
    if len(address) > ADDRESS_CHARS_MAX:
        return f"must have at most {ADDRESS_CHARS_MAX} characters"
    if address.startswith(("/", "local:")):
        is_plain = _DIRECTORY.fullmatch(address)
        return "" if is_plain else "must be a plain absolute path, as in /mnt/backups/cube"
    if backend not in _BACKENDS or not _ADDRESS.fullmatch(address):
        kinds = ", ".join(f"{name}:" for name in _BACKENDS)
        return f"must begin with one of {kinds} or /, and have no spaces, as in {ADDRESS_EXAMPLE}"
    if backend == "sftp":
        forms = "sftp:USER@HOST:PATH or sftp://USER@HOST:PORT/PATH"
        return "" if _SFTP.fullmatch(address) else f"must be {forms}, without a password"
    if backend == "rclone" and not _RCLONE.fullmatch(address):
        return "must be rclone:REMOTE:PATH, with only letters and digits in REMOTE"
    if "@" in address or "?" in address:
        return (
            "must not contain credentials, because viewers can read the settings; "
            f"put them in the secret {CREDENTIALS_SECRET}"
        )
    if backend == "rest" and not _REST.fullmatch(address):
        return "must begin with rest:https:// or rest:http://"
    return ""


def directory_of(address: str) -> str:
    """Return the path of a repository that is a directory on the hosts, or ""."""
    path = address.removeprefix("local:")
    return path if path.startswith("/") else ""


def is_credential_key(key: str) -> bool:
    is_rclone = _RCLONE_KEY.fullmatch(key) is not None and not key.endswith(_RCLONE_UNSAFE)
    return is_rclone or key in CREDENTIAL_KEYS


def parse_password(value: bytes) -> str:
    """Return the password without surrounding white space, as restic reads it from a file.

    Raise ValueError unless it is one line of text.
    """
    password = _text(value).strip()
    if not password or _CONTROL.search(password):
        raise ValueError("must be one line of text")
    return password


def parse_credentials(value: bytes) -> dict[str, str]:
    """Parse lines of KEY=VALUE. Blank lines, comments, `export` and enclosing quotes are ignored.

    Raise ValueError for an unknown key or an invalid value. The message never quotes a value.
    """
    credentials = {}
    for number, raw in enumerate(_text(value).split("\n"), 1):
        line = raw.strip()
        if not line or line.startswith("#"):
            continue
        key, equals, text = (part.strip() for part in line.removeprefix("export ").partition("="))
        if not equals or not _KEY.fullmatch(key) or _CONTROL.search(text):
            raise ValueError(f"line {number} is not KEY=VALUE, as in AWS_ACCESS_KEY_ID=abc")
        if not is_credential_key(key):
            raise ValueError(
                f"line {number} sets {key[:60]}, which is not a credential for any restic backend"
            )
        is_quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "'\""
        credentials[key] = _checked(key, text[1:-1] if is_quoted else text)
    return credentials


def _checked(key: str, value: str) -> str:
    """Return a credential in the form that restic or ssh expects. Raise ValueError if invalid."""
    if key == "SSH_HOST_KEY":
        if (match := _HOST_KEY.fullmatch(value)) is None:
            raise ValueError(f"{key} must be a line of ssh-keyscan output")
        return match[1]
    if key == "SSH_PRIVATE_KEY":
        with contextlib.suppress(ValueError):
            if b"PRIVATE KEY-----" in base64.b64decode(value, validate=True):
                return value
        raise ValueError(f"{key} must be the output of base64 -w0 for a private key file")
    return value


def secret_error(name: str, value: bytes) -> str:
    """Return why the value is invalid for one of the cluster's own credentials, or ""."""
    try:
        if name == PASSWORD_SECRET:
            _ = parse_password(value)
        elif name == CREDENTIALS_SECRET:
            _ = parse_credentials(value)
        elif name == DNS_SECRET:
            _ = parse_options(value)
    except ValueError as error:
        return str(error)
    return ""


def restic_environment(address: str, password: bytes, credentials: bytes) -> dict[str, str]:
    """Return the environment variables that restic needs to open the repository.

    Treat all of them as secret. Raise ValueError if `password` or `credentials` is invalid.
    """
    variables = parse_credentials(credentials)
    if missing := [key for key in _required_keys(address) if key not in variables]:
        raise ValueError(f"the credentials are missing {' and '.join(missing)}")
    rest = _REST.fullmatch(address)
    if rest is not None and "RESTIC_REST_USERNAME" in variables:
        # Before version 0.16.1, restic reads this login only from the address.
        user = quote(variables["RESTIC_REST_USERNAME"], safe="")
        secret = quote(variables.get("RESTIC_REST_PASSWORD", ""), safe="")
        address = f"{rest[1]}{user}:{secret}@{rest[2]}"
    return {**variables, "RESTIC_REPOSITORY": address, "RESTIC_PASSWORD": parse_password(password)}


def _required_keys(address: str) -> tuple[str, ...]:
    if rclone := _RCLONE.fullmatch(address):
        return (f"RCLONE_CONFIG_{rclone[1].upper()}_TYPE",)
    return ("SSH_PRIVATE_KEY", "SSH_HOST_KEY") if address.startswith("sftp:") else ()


def _text(value: bytes) -> str:
    try:
        return value.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("must be UTF-8 text") from None
