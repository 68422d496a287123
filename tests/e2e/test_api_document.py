"""Tests that a real agent matches /v1/openapi.json and docs/reference/api.md for every role."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e import fuzz
from tests.e2e.harness import ROOT
from tests.support.examples import examples

PAGE = (ROOT / "docs/reference/api.md").read_text()
SHELL_TIMEOUT_S = 180.0  # The timeout is generous because the machine may be busy.


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[fuzz.Target]:
    with fuzz.target(tmp_path_factory.mktemp("api")) as found:
        yield found


@pytest.mark.needs("curl")
def test_api_doc_examples_run_and_return_documented_keys(
    target: fuzz.Target, tmp_path: Path
) -> None:
    """The examples run in order in one shell. Only JSON keys are compared, because the values
    differ between clusters.
    """
    blocks = re.findall(r"```sh\n(.*?)```(?:\n\n```json\n(.*?)```)?", PAGE, re.DOTALL)
    assert len(blocks) > 8
    node = target.cluster.nodes[0]
    script = "set -eu\n" + "".join(
        f"{{\n{code}\n}} > {number}.out\n" for number, (code, _) in enumerate(blocks)
    )
    script = script.replace("127.0.0.1:7700", node.address).replace(
        "/var/lib/cube", str(node.directory)
    )
    done = subprocess.run(
        ["bash", "-c", script],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=SHELL_TIMEOUT_S,
        check=False,
        env={
            **os.environ,
            "CUBE_ADDR": node.address,
            "CUBE_DATA_DIR": str(node.directory),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
        },
    )
    assert done.returncode == 0, done.stderr + "".join(
        p.read_text() for p in sorted(tmp_path.glob("*.out"))
    )
    for number, (_, wanted) in enumerate(blocks):
        if wanted:
            output = (tmp_path / f"{number}.out").read_text()
            found, _ = json.JSONDecoder().raw_decode(output)
            assert list(found) == list(json.loads(wanted)), output


@pytest.mark.variation
def test_fuzzed_requests_get_only_documented_responses(target: fuzz.Target) -> None:
    """This is a short version of `scripts/campaigns/fuzz-api`."""
    tried = fuzz.Fuzz(target, examples(30) // 10)
    tried.run()
    assert tried.faults == {}
