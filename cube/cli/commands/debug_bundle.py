"""Collect diagnostic information about a cluster into the files of one archive.

Anything that cannot be fetched is listed as missing, because a cluster that needs a bug report
rarely answers every request.
"""

import io
import json
import re
import tarfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, BinaryIO

from cube.cli.commands.debug_redaction import Redactor, log_without_output, without_output
from cube.cli.errors import to_command_error
from cube.client.client import Client

# maximum number of jobs whose versions and scheduling explanations are fetched; unhealthy jobs take
# priority
JOBS_MAX = 100
EVENTS_MAX = 1_000
FILE_CHARS_MAX = 16 << 20  # size limit per file; a list of 10,000 tasks takes 8 MB
CONCURRENCY = 8  # number of nodes or jobs queried in parallel
# Maps each file name to the API path of the cluster-wide data saved in that file. The secret and
# config listings do not include the stored values.
_LISTS = {
    "status": "/v1/status",
    "settings": "/v1/cluster/settings",
    "nodes": "/v1/nodes",
    "tasks": "/v1/tasks",
    "deployments": "/v1/deployments",
    "services": "/v1/services",
    "volumes": "/v1/volumes",
    "images": "/v1/images",
    "secrets": "/v1/secrets",
    "configs": "/v1/configs",
}


class Bundle:
    """The diagnostic files collected from a cluster.

    `make_client` is called to give each thread its own client. `files` maps file names to redacted
    text, and `missing` explains each item that could not be fetched.
    """

    def __init__(self, make_client: Callable[[], Client]) -> None:
        self.files: dict[str, str] = {}
        self.missing: list[str] = []
        self._make_client = make_client
        self._redactor = Redactor()

    def collect(self, on_progress: Callable[[str], None]) -> None:
        """Fetch all diagnostic data from the cluster into `files`.

        Raise ClientError if no agent responds.
        """
        with self._make_client() as client:
            _ = client.status()
            on_progress("collecting jobs")
            jobs = self._try("jobs", lambda client: client.read_list("/v1/jobs")) or []
            chosen = sorted(
                jobs, key=lambda job: job["status"] in ("running", "completed", "stopped")
            )
            if len(chosen) > JOBS_MAX:
                self.missing.append(f"versions and explanations of {len(chosen) - JOBS_MAX} jobs")
            nodes = self._try("nodes", lambda client: client.read_list("/v1/nodes")) or []
            files = {"cluster/jobs.json": [{**job, "spec": self._spec(job)} for job in jobs]}
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            names = [job["name"] for job in chosen[:JOBS_MAX]]
            for name, data in zip(names, pool.map(self._job, names), strict=True):
                files[f"jobs/{_safe_path_component(name)}.json"] = data
            on_progress("collecting the cluster's state")
            for name, data in zip(_LISTS, pool.map(self._fetch_list, _LISTS), strict=True):
                files[f"cluster/{name}.json"] = data
            files["cluster/events.json"] = self._try("events", self._events)
            on_progress(f"collecting data from {len(nodes)} nodes")
            for node, data in zip(nodes, pool.map(self._node, nodes), strict=True):
                self._add_node(_safe_path_component(node["name"]), data)
        for name, data in files.items():
            if data is not None:
                self._add(name, json.dumps(without_output(data), indent=1, ensure_ascii=False))

    def _try(self, label: str, request: Callable[[Client], Any]) -> Any:
        """Return the result of a request, or record its failure in `missing` and return None."""
        try:
            with self._make_client() as client:
                return request(client)
        except Exception as error:  # noqa: BLE001 - still collect the other parts
            explanation = to_command_error(error)
            self.missing.append(
                f"{label}: {explanation.what if explanation is not None else repr(error)}"
            )
            return None

    def _fetch_list(self, name: str) -> Any:
        path = _LISTS[name]
        request = _read_json if name in ("status", "settings") else Client.read_list
        return self._try(name, lambda client: request(client, path))

    def _spec(self, found: dict[str, Any]) -> object:
        return self._redactor.spec(found["spec"])

    def _job(self, name: str) -> Any:
        def request(client: Client) -> Any:
            versions = _read_json(client, f"/v1/jobs/{name}/versions")["items"]
            return {
                "versions": [{**version, "spec": self._spec(version)} for version in versions],
                "why": _read_json(client, f"/v1/jobs/{name}/why"),
            }

        return self._try(f"job {name}", request)

    @staticmethod
    def _events(client: Client) -> Any:
        events = client.events(tail=EVENTS_MAX, follow=False)
        return [{"id": event.id, "event": event.name, "data": event.data} for event in events]

    def _node(self, node: dict[str, Any]) -> dict[str, Any]:
        name = node["name"]
        path = f"/v1/nodes/{node['id']}"
        if node["status"] in ("down", "left"):
            self.missing.append(f"node {name}, which is {node['status']}")
            return {}
        use = self._try(
            f"resource usage of tasks on {name}", lambda client: _read_json(client, f"{path}/stats")
        )
        data = self._try(
            f"log and host details of {name}", lambda client: _read_json(client, f"{path}/debug")
        )
        return {"stats": use, **(data or {})}

    def _add_node(self, name: str, data: dict[str, Any]) -> None:
        for part in ("status", "raft", "gossip", "host", "stats"):
            if data.get(part) is not None:
                self._add(
                    f"nodes/{name}/{part}.json", json.dumps(without_output(data[part]), indent=1)
                )
        if "log" in data:
            self._add(f"nodes/{name}/agent.log", log_without_output("\n".join(data["log"])) + "\n")
            self._add(f"nodes/{name}/metrics.txt", data["metrics"])

    def _add(self, name: str, text: str) -> None:
        if len(text) > FILE_CHARS_MAX:
            self.missing.append(f"the end of {name} (truncated because of its size)")
            text = text[:FILE_CHARS_MAX]
        self.files[name] = self._redactor.text(text)


def _safe_path_component(name: str) -> str:
    """Sanitize a name for use in an archive path, so that unpacking cannot escape the directory."""
    return re.sub(r"[^\w.-]", "-", name).lstrip(".") or "-"


def _read_json(client: Client, path: str) -> Any:
    return json.loads(client.read_raw(path))


def write(target: BinaryIO, directory: str, files: Sequence[tuple[str, str]], now_s: int) -> None:
    """Write a tar.gz archive that contains `files` under `directory`."""
    with tarfile.open(fileobj=target, mode="w:gz") as archive:
        for name, text in files:
            data = text.encode(errors="replace")
            member = tarfile.TarInfo(f"{directory}/{name}")
            member.size = len(data)
            member.mode = 0o600
            member.mtime = now_s
            archive.addfile(member, io.BytesIO(data))
