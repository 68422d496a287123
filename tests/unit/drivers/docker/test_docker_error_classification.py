"""Tests for classifying Docker Engine and registry errors, using real error messages.

An error is treated as permanent unless it is known to be transient.
"""

import docker.errors
import pytest
import requests

from cube.drivers.docker.engine.failures import error_in_progress, pull_failed, refused, shorten
from cube.drivers.docker.own_pulls import allows_http

START = (
    "failed to create shim task: OCI runtime create failed: runc create failed: unable to start "
)
INIT = f"{START}container process: error during container init: "
RLIMIT = (
    "error setting rlimits for ready process: error setting rlimit type 7: operation not permitted"
)


@pytest.mark.parametrize(
    ("status", "text", "code"),
    [
        # The engine returns status 500 for most requests that it rejects.
        (500, "Cannot mkdir: /bin/sh is not a directory", "engine_refused"),
        (500, f"{INIT}{RLIMIT}: unknown", "engine_refused"),
        (500, f"{INIT}open /proc/sys/net/nosuch: no such file or directory: unknown", "engine_refused"),
        (500, f"{INIT}sethostname: invalid argument: unknown", "engine_refused"),
        (500, f"{START}container process: can't get final child's PID from pipe: EOF: unknown",
         "engine_refused"),
        (500, 'error looking up logging plugin x: plugin "x" not found', "engine_refused"),
        (400, "Unknown runtime specified nosuch", "bad_option"),
        (400, "Range of CPUs is from 0.01 to 2.00, as there are only 2 CPUs available", "bad_option"),
    ],
)  # fmt: skip
def test_engine_error_not_known_to_be_transient_is_permanent(
    status: int, text: str, code: str
) -> None:
    failure = refused(api_error(status, text))
    assert (failure.code, failure.transient) == (code, False)
    assert shorten(text) in failure.message


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (500, "failed to initialize logging driver: dial tcp 127.0.0.1:24224: connect: connection refused"),
        (500, "socket: too many open files"),
        (500, f"{START}container process: fork/exec: resource temporarily unavailable: unknown"),
        (500, "fork/exec /usr/bin/runc: cannot allocate memory"),
        (500, "context deadline exceeded"),
        (500, "could not find an available, non-overlapping IPv4 address pool among the defaults"),
        (503, "something is not ready"),
    ],
)  # fmt: skip
def test_engine_resource_and_connection_errors_are_transient(status: int, text: str) -> None:
    failure = refused(api_error(status, text))
    assert (failure.code, failure.transient) == ("engine_error", True)


def test_engine_without_containerd_counts_as_down() -> None:
    text = (
        'connection error: desc = "transport: error while dialing dial unix /run/containerd.sock"'
    )
    failure = refused(api_error(500, text))
    assert (failure.code, failure.transient) == ("engine_down", True)


@pytest.mark.parametrize(
    "text",
    [
        "cannot join network of a non running container: 0123",
        "cannot join network namespace of a non running container: container web is exited",
    ],
    ids=["engine 26", "engine 29"],
)
def test_sidecar_waits_for_a_partner_that_is_down(text: str) -> None:
    failure = refused(api_error(409, text))
    assert (failure.code, failure.transient) == ("partner_gone", True)


def api_error(status: int, text: str) -> docker.errors.APIError:
    response = requests.Response()
    response.status_code = status
    return docker.errors.APIError("refused", response, text)


GET = 'Get "https://registry.example/v2/": '


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (f"{GET}dial tcp: lookup registry.example: no such host", "pull_failed"),
        (f"{GET}dial tcp 127.0.0.1:1: connect: connection refused", "pull_failed"),
        (f"{GET}net/http: TLS handshake timeout", "pull_failed"),
        (f"{GET}EOF", "pull_failed"),
        ("unexpected status from HEAD request to https://r/v2/a/manifests/1: 522", "pull_failed"),
        ("received unexpected HTTP status: 503 Service Unavailable", "pull_failed"),
        ("toomanyrequests: You have reached your pull rate limit.", "pull_failed"),
        (f"{GET}x509: certificate signed by unknown authority", "pull_refused"),
        (f"{GET}http: server gave HTTP response to HTTPS client", "pull_refused"),
        ("manifest unknown", "image_missing"),
        ('failed to resolve reference "docker.io/library/timeout:2": not found', "image_missing"),
        ("no matching manifest for linux/amd64 in the manifest list entries", "image_platform"),
        ("no matching manifest for linux/amd64 in the manifest list entries: no match for platform in "
         "manifest: not found", "image_platform"),
        ("no matching manifest for linux/amd64 in the manifest list entries: failed to resolve reference "
         '"docker.io/acme/platform-api:2": docker.io/acme/platform-api:2: not found', "image_missing"),
        ("pull access denied, repository does not exist or may require authorization: authorization "
         "failed: no basic auth credentials", "image_denied"),
        ("denied: requested access to the resource is denied", "image_denied"),
        ("pull access denied for i, repository does not exist or may require 'docker login'",
         "image_missing"),
    ],
)  # fmt: skip
def test_pull_failure_is_transient_only_when_registry_is_unavailable(text: str, code: str) -> None:
    failure = pull_failed("i", text)
    assert (failure.code, failure.transient) == (code, code == "pull_failed")


# The texts and statuses are those of moby 29.10's daemon/containerd/registry_errors.go.
@pytest.mark.parametrize(
    ("sentence", "status", "code", "hint"),
    [
        ("You have reached your unauthenticated pull rate limit.", 500, "pull_failed", "rate limited"),
        ("Rate exceeded", 429, "pull_failed", "rate limited"),
        ("Down for maintenance", 503, "pull_failed", ""),
        ("denied", 403, "image_denied", "requires a login"),
        ("Your authorization token has expired. Reauthenticate and try again.", 403, "image_denied",
         "credential-helper"),
    ],
)  # fmt: skip
def test_registrys_own_sentence_is_classified(
    sentence: str, status: int, code: str, hint: str
) -> None:
    failure = pull_failed("i", f"error from registry: {sentence}", status)
    assert (failure.code, failure.transient) == (code, code == "pull_failed")
    assert hint in failure.message


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b'{"errorDetail":{"message":"EOF"},"error":"EOF"}', ("EOF", 0)),
        (b'{"errorDetail":{"code":429,"message":"slow down"}}', ("slow down", 429)),
        (b'{"status":"Pulling from library/web","id":"error"}', None),
    ],
)
def test_error_in_a_pulls_output_is_found_without_the_deprecated_field(
    line: bytes, expected: tuple[str, int] | None
) -> None:
    assert error_in_progress(line) == expected


@pytest.mark.parametrize(
    ("ranges", "listed", "is_allowed"),
    [
        (["::1/128", "127.0.0.0/8"], "", True),
        (None, "registry.lan:5000", False),
        (["10.0.0.0/8"], "", False),
        (None, "127.0.0.1:7705", True),
    ],
)
def test_engines_own_list_decides_whether_loopback_needs_tls(
    ranges: list[str] | None, listed: str, is_allowed: bool
) -> None:
    config = {"InsecureRegistryCIDRs": ranges, "IndexConfigs": {listed: {"Secure": False}}}
    assert allows_http({"RegistryConfig": config}, "127.0.0.1:7705") is is_allowed
