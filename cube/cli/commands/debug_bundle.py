"""Everything about a cluster that helps to understand a bug, as files of one archive. What cannot be had
is listed: a cluster that needs a bug report seldom answers all."""

from __future__ import annotations

import io
import json
import re
import tarfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, BinaryIO

from cube.cli.commands.debug_redaction import Redactor, log_without_output, without_output
from cube.cli.errors import in_words
from cube.client.client import Client

JOBS_MAX = 100  # with their versions and explanations; those in trouble first
EVENTS_MAX = 1_000
FILE_CHARS_MAX = 16 << 20  # of one file: 10,000 tasks have 8 MB
AT_ONCE = 8  # nodes and jobs that are asked
# Of the cluster as a whole: file → path of the API. Names of secrets and configs are no values.
_LISTS = {
    "status": "/v1/status", "settings": "/v1/cluster/settings", "nodes": "/v1/nodes", "tasks": "/v1/tasks",
    "deployments": "/v1/deployments", "services": "/v1/services", "volumes": "/v1/volumes",
    "images": "/v1/images", "secrets": "/v1/secrets", "configs": "/v1/configs",
}  # fmt: skip


class Bundle:
    """`make_client`: one for each thread. `files`: name → text, redacted; `missing`: why something is not
    there."""

    def __init__(self, make_client: Callable[[], Client]) -> None:
        self.files: dict[str, str] = {}
        self.missing: list[str] = []
        self._make_client = make_client
        self._redactor = Redactor()

    def collect(self, tell: Callable[[str], None]) -> None:
        """Raises ClientError when no agent responds at all."""
        with self._make_client() as client:
            _ = client.status()
            tell("asking for jobs")
            jobs = self._try("jobs", lambda one: one.read_list("/v1/jobs")) or []
            chosen = sorted(
                jobs, key=lambda job: job["status"] in ("running", "completed", "stopped")
            )
            if len(chosen) > JOBS_MAX:
                self.missing.append(f"versions and explanations of {len(chosen) - JOBS_MAX} jobs")
            nodes = self._try("nodes", lambda one: one.read_list("/v1/nodes")) or []
            found = {"cluster/jobs.json": [{**job, "spec": self._spec(job)} for job in jobs]}
        with ThreadPoolExecutor(AT_ONCE) as pool:
            names = [job["name"] for job in chosen[:JOBS_MAX]]
            for name, told in zip(names, pool.map(self._job, names), strict=True):
                found[f"jobs/{_safe(name)}.json"] = told
            tell("asking for the state of the cluster")
            for name, told in zip(_LISTS, pool.map(self._one_list, _LISTS), strict=True):
                found[f"cluster/{name}.json"] = told
            found["cluster/events.json"] = self._try("events", self._events)
            tell(f"asking {len(nodes)} nodes")
            for node, told in zip(nodes, pool.map(self._node, nodes), strict=True):
                self._add_node(_safe(node["name"]), told)
        for name, told in found.items():
            if told is not None:
                self._add(name, json.dumps(without_output(told), indent=1, ensure_ascii=False))

    def _try(self, what: str, ask: Callable[[Client], Any]) -> Any:
        """None: it could not be had, and `missing` says why."""
        try:
            with self._make_client() as client:
                return ask(client)
        except Exception as error:  # noqa: BLE001 - whatever it is, the rest is worth having
            told = in_words(error)
            self.missing.append(f"{what}: {told.what if told is not None else repr(error)}")
            return None

    def _one_list(self, name: str) -> Any:
        path = _LISTS[name]
        ask = _one if name in ("status", "settings") else Client.read_list
        return self._try(name, lambda client: ask(client, path))

    def _spec(self, found: dict[str, Any]) -> object:
        return self._redactor.spec(found["spec"])

    def _job(self, name: str) -> Any:
        def ask(client: Client) -> Any:
            versions = _one(client, f"/v1/jobs/{name}/versions")["items"]
            return {
                "versions": [{**one, "spec": self._spec(one)} for one in versions],
                "why": _one(client, f"/v1/jobs/{name}/why"),
            }

        return self._try(f"job {name}", ask)

    @staticmethod
    def _events(client: Client) -> Any:
        events = client.events(tail=EVENTS_MAX, follow=False)
        return [{"id": one.id, "event": one.name, "data": one.data} for one in events]

    def _node(self, node: dict[str, Any]) -> dict[str, Any]:
        name, path = node["name"], f"/v1/nodes/{node['id']}"
        if node["status"] in ("down", "left"):
            self.missing.append(f"node {name}, which is {node['status']}")
            return {}
        use = self._try(f"use of tasks on {name}", lambda one: _one(one, f"{path}/stats"))
        told = self._try(f"log and host of {name}", lambda one: _one(one, f"{path}/debug"))
        return {"stats": use, **(told or {})}

    def _add_node(self, name: str, told: dict[str, Any]) -> None:
        for part in ("status", "raft", "gossip", "host", "stats"):
            if told.get(part) is not None:
                self._add(
                    f"nodes/{name}/{part}.json", json.dumps(without_output(told[part]), indent=1)
                )
        if "log" in told:
            self._add(f"nodes/{name}/agent.log", log_without_output("\n".join(told["log"])) + "\n")
            self._add(f"nodes/{name}/metrics.txt", told["metrics"])

    def _add(self, name: str, text: str) -> None:
        if len(text) > FILE_CHARS_MAX:
            self.missing.append(f"the end of {name}, which is too long")
            text = text[:FILE_CHARS_MAX]
        self.files[name] = self._redactor.text(text)


def _safe(name: str) -> str:
    """As part of a path: whoever unpacks the archive writes where this says."""
    return re.sub(r"[^\w.-]", "-", name).lstrip(".") or "-"


def _one(client: Client, path: str) -> Any:
    return json.loads(client.read_raw(path))


def write(target: BinaryIO, directory: str, files: Sequence[tuple[str, str]], now_s: int) -> None:
    """A tar.gz with these files in `directory`."""
    with tarfile.open(fileobj=target, mode="w:gz") as archive:
        for name, text in files:
            data = text.encode(errors="replace")
            member = tarfile.TarInfo(f"{directory}/{name}")
            member.size, member.mode, member.mtime = len(data), 0o600, now_s
            archive.addfile(member, io.BytesIO(data))
