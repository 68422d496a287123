"""Tests that `cube debug bundle` includes useful diagnostics but no secrets."""

import base64
import json
import os
import tarfile
from pathlib import Path

import pytest

from cube.cli.commands.debug_redaction import HIDDEN, Redactor, log_without_output, without_output
from cube.jobfile.read import parse_toml
from cube.jobfile.render import render
from cube.model.ids import TaskId
from cube.model.launch import Observation, RunState
from cube.model.security.trust import ApiToken, JoinToken, format_api_token, format_join_token
from cube.ports.diagnosis import Diagnosis
from cube.worker.core.endings import cause_of
from cube.worker.core.health import image_check
from tests.fakes.served import Served, served
from tests.support.builders import job_spec
from tests.support.command_line import cube

WHOLE_PAGE = Path(__file__).parents[1] / "whole_page.toml"


def canary(name: str) -> str:
    return f"Canary-{name}-{os.urandom(12).hex()}"


CANARIES = {
    name: canary(name)
    for name in (
        "env",
        "argument",
        "entrypoint",
        "label",
        "meta",
        "check",
        "query",
        "host",
        "secret",
        "config",
        "output",
    )
}
TOKEN = format_api_token(ApiToken("0000000a", os.urandom(32)))
JOIN = format_join_token(JoinToken("ab" * 32, os.urandom(16)))
KEY = "-----BEGIN PRIVATE KEY-----\nMIGHAgEAMBMGByqGSM49\n-----END PRIVATE KEY-----"
SECRETS = [*CANARIES.values(), TOKEN, JOIN, "MIGHAgEAMBMGByqGSM49"]


def encodings(text: str) -> list[bytes]:
    """Return the text as raw bytes, as hex, and as base64 at every possible alignment."""
    data = text.encode()
    coded = [base64.b64encode(bytes(cut) + data)[4:-4] for cut in range(3)]
    return [data, data.hex().encode(), *coded]


def job() -> dict[str, object]:
    """Return a group spec with a marker value in every field where users might put a secret."""
    known = CANARIES
    return {
        "driver": "docker", "image": "registry/shop:1", "count": 1, "ports": {"http": {"target": 80}},
        "command": ["serve", f"--password={known['argument']}"], "entrypoint": ["sh", known["entrypoint"]],
        "env": {"DB": f"postgres://shop:{known['env']}@db/shop", "P": {"secret": "db"}},
        "checks": [
            {"name": "e", "type": "exec", "command": ["curl", "-H", known["check"]]},
            {"name": "h", "type": "http", "port": "http", "path": f"/health?key={known['query']}"},
        ],
        "docker": {"labels": {"auth": known["label"]}, "extra_hosts": [f"{known['host']}:10.0.0.1"]},
    }  # fmt: skip


async def collect_bundle(api: Served, directory: Path) -> dict[str, bytes]:
    file = directory / "bundle.tar.gz"
    code, out, err = await cube(api, f"debug bundle {file} -o json")
    assert code == 0, err
    assert (file.stat().st_mode & 0o777, json.loads(out)["file"]) == (0o600, str(file))
    with tarfile.open(file) as archive:
        found = {}
        for member in archive.getmembers():
            content = archive.extractfile(member)
            assert content is not None
            found[member.name.partition("/")[2]] = content.read()
        return found


async def test_debug_bundle_contains_no_secrets(tmp_path: Path) -> None:
    async with served() as api:
        for kind in ("secret", "config"):
            body = CANARIES[kind].encode()
            headers = {"Content-Type": "application/octet-stream"}
            async with api.client.put(f"/v1/{kind}s/db", data=body, headers=headers) as response:
                assert response.status < 300
        api.world.running(job_spec("shop", web=job()))
        lines = (
            f"task_failed message='exec serve --password={CANARIES['argument']}: not found'",
            f"refused Authorization: Bearer {TOKEN} and {TOKEN}",
            f"joining with {JOIN}",
            f"connecting to postgres://shop:{CANARIES['env']}@db/shop",
            KEY,
            f"task_state message='check e: curl → exit code 1: {CANARIES['output']}'",
        )
        api.shared.diagnose = lambda: Diagnosis({"kernel": "6.1"}, lines)
        found = await collect_bundle(api, tmp_path)
    for name, data in found.items():
        for secret in SECRETS:
            assert not [form for form in encodings(secret) if form in data], (name, secret)
    # The diagnostics are present, and the README lists what could not be collected.
    assert b"registry/shop:1" in found["cluster/jobs.json"]
    assert json.loads(found["jobs/shop.json"])["versions"][0]["version"] == 1
    assert b"task_failed" in found["nodes/n1/agent.log"]
    assert b"cube_raft_term" in found["nodes/n1/metrics.txt"]
    assert json.loads(found["nodes/n1/host.json"]) == {"kernel": "6.1"}
    assert {"cluster/events.json", "cluster/secrets.json", "nodes/n1/raft.json"} <= set(found)
    assert b"log and host details of n2: node n2" in found["README.txt"]


async def test_existing_bundle_file_is_reported_before_contacting_the_cluster(
    tmp_path: Path,
) -> None:
    (tmp_path / "x").touch()
    # the command never contacts this server, because the --addr option below overrides its address
    async with served() as api:
        code, _, err = await cube(api, f"debug bundle {tmp_path}/x --addr 127.0.0.1:1 -o json")
    assert code == 5, err


def test_redacting_a_job_spec_preserves_counts_and_the_names_of_images_and_secrets() -> None:
    spec = render(parse_toml(WHOLE_PAGE.read_bytes()))
    shown = json.dumps(Redactor().spec(spec))
    for text in (
        "nginx:1.27-alpine",
        "db-password",
        "stock.db.5432",
        "node.labels",
        '"count": 3',
        "/healthz",
    ):
        assert text in shown, text
    for text in ("daemon off", 'LOG_LEVEL": "info'):
        assert text not in shown, text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("PGPASSWORD=abc psql --token=x1", f"PGPASSWORD={HIDDEN} psql --token={HIDDEN}"),
        ("https://me:pw@registry/v2/", f"https://me:{HIDDEN}@registry/v2/"),
        ("https://registry:5000/v2/@x", "https://registry:5000/v2/@x"),
        ("authorization: basic bWU6cHc=", f"authorization: basic {HIDDEN}"),
        ("a basic rule", "a basic rule"),
        (
            "argv='mysql -uroot -pa\\'b' files=''\nargv=\"it's cut\nnext",
            f"argv={HIDDEN} files=''\nargv={HIDDEN}\nnext",
        ),
        ("secret db-password is missing", "secret db-password is missing"),
        ("cube_0000000a is a token's id", "cube_0000000a is a token's id"),
    ],
)
def test_text_that_looks_like_a_secret_is_redacted(text: str, shown: str) -> None:
    assert Redactor().text(text) == shown


def test_debug_bundle_redacts_env_values_unless_they_are_common_words_ports_or_paths() -> None:
    redactor = Redactor()
    redactor.spec({"env": {"A": 'pa"ss-7', "B": "postgres", "C": "8080", "D": "/var/lib/data"}})
    text = 'pa"ss-7 postgres:8080 /var/lib/data ' + json.dumps('x pa"ss-7')
    assert redactor.text(text) == f'{HIDDEN} postgres:8080 /var/lib/data "x {HIDDEN}"'


@pytest.mark.parametrize(
    "start",
    [
        "last failure: check db: ",
        "check db login: ",
        "check db:5432: ",
        "exited with code 127 ",
        "post_start: hook 1 exited with code 1: ",
    ],
)
def test_debug_bundle_redacts_task_output_in_nested_json_fields(start: str) -> None:
    tree = [{"history": [{"message": f"{start}(first\nsecond)"}]}]
    assert without_output(tree) == [{"history": [{"message": start + HIDDEN}]}]


def test_debug_bundle_recognizes_task_output_as_the_worker_words_it() -> None:
    check = image_check()
    check.message = "hunter2"
    messages = [check.describe_failure()]
    for code in (127, 137):
        ended = Observation(
            task_id=TaskId("t"), attempt=1, state=RunState.EXITED, exit_code=code, reason="hunter2"
        )
        messages.append(cause_of(ended).message)
    assert all("hunter2" in message for message in messages)
    assert "hunter2" not in str(without_output(messages))


def test_debug_bundle_redacts_the_output_of_a_hook_in_the_log() -> None:
    start = "pre_stop_failed task=t1 'hook 2 exited with code 1: "
    assert log_without_output(f"{start}hunter2'\nnext") == f"{start}{HIDDEN}\nnext"


@pytest.mark.parametrize("name", ["env", "labels", "path", "value"])
def test_group_that_is_named_after_a_spec_key_is_redacted_like_any_other_group(name: str) -> None:
    plain = Redactor().spec({"groups": {"web": job()}})
    named = Redactor().spec({"groups": {name: job()}})
    assert not [secret for secret in SECRETS if secret in json.dumps(named)]
    assert json.dumps(named) == json.dumps(plain).replace('"web"', f'"{name}"')
