"""Tests that every kind of event has a sentence."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube import statemachine
from cube.model.deployment import DeploymentStatus
from cube.model.diagnostics.event_text import SENTENCES, describe_event
from cube.model.storage.operations import OperationStep
from cube.model.storage.requests import OperationKind
from tests.support.cluster.event_text import recorded_events

# The functions that emit events: their topic, and the position of the kind among their arguments.
EMITTERS = {
    "ClusterEvent": ("cluster", 0),
    "announce": ("cluster", 1),
    "change_trust": ("cluster", 1),
    "_change_keys": ("cluster", 1),
    "put_node": ("node", 1),
    "announce_node": ("node", 1),
    "JobEvent": ("job", 2),
    "put_job": ("job", 1),
    "_new_version": ("job", 3),
    "_stop_run": ("job", 2),
    "put_task": ("task", 1),
    "_announce_task": ("task", 1),
}
STANDBY_CHANGES = ("assigned", "ready", "failed", "ended", "synced", "unsynced")
COMPUTED_KINDS = {
    *(("cluster", f"volume_{kind}_{step}") for kind in OperationKind for step in OperationStep),
    *(("cluster", f"volume_standby_{change}") for change in STANDBY_CHANGES),
    *(("cluster", f"ca_rotation_{phase}") for phase in ("reseal", "certify")),
    *(("job", f"run_{status}") for status in ("completed", "failed", "stopped", "skipped")),
    *(("job", f"volume_{change}") for change in ("moved", "restored", "failed_over")),
    *(("job", f"{kind}_changed") for kind in ("secret", "config")),
    *(("task", kind) for kind in ("memory", "health")),
    *(("deployment", status) for status in DeploymentStatus),
}


def literals(node: ast.AST, scope: ast.AST) -> Iterator[str]:
    """Yield the fixed strings that an expression in the function `scope` may evaluate to."""
    match node:
        case ast.Constant(value=str(text)) if text:
            yield text
        case ast.IfExp():
            yield from literals(node.body, scope)
            yield from literals(node.orelse, scope)
        case ast.Tuple():
            yield from literals(node.elts[0], scope)
        case ast.Name():
            for statement in ast.walk(scope):
                match statement:
                    case ast.Assign([ast.Name(name) | ast.Tuple([ast.Name(name), *_])], value):
                        yield from literals(value, scope) if name == node.id else ()
                    case _:
                        pass
        case _:
            pass


def kinds_in_source() -> Iterator[tuple[str, str]]:
    for path in Path(statemachine.__file__).parent.rglob("*.py"):
        for scope in ast.walk(ast.parse(path.read_text())):
            for node in ast.walk(scope) if isinstance(scope, ast.FunctionDef) else ():
                match node:
                    case ast.Call(ast.Name(name) | ast.Attribute(attr=name)) if name in EMITTERS:
                        topic, position = EMITTERS[name]
                        yield from ((topic, kind) for kind in literals(node.args[position], scope))


def test_every_kind_that_the_state_machine_emits_has_a_sentence() -> None:
    kinds = {*kinds_in_source(), *COMPUTED_KINDS}
    assert {("node", "dns"), ("node", "shutdown"), ("cluster", "address_taken")} <= kinds
    assert [(topic, kind) for topic, kind in kinds if kind not in SENTENCES[topic]] == []


def test_recorded_events_read_as_sentences_without_gaps() -> None:
    for event in recorded_events():
        assert (event.get("kind") or event["status"]) in SENTENCES[event["topic"]]
        text, _ = describe_event(event)
        assert " " in text and text == " ".join(text.split()), event


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"kind": "dns", "message": "being removed from DNS"}, "h2 is being removed from DNS"),
        ({"kind": "drain", "draining": True}, "h2 is being drained"),
        ({"kind": "drain", "draining": False, "message": "ended"}, "h2 is no longer drained"),
        ({"kind": "status", "status": "down"}, "h2 is down"),
        ({"kind": "of_a_newer_release", "text": "h2 is asleep"}, "h2 is asleep"),
    ],
)
def test_node_event_says_once_what_happened(fields: dict[str, object], text: str) -> None:
    assert describe_event({"topic": "node", "node": "h2", **fields}) == (text, "")


def test_audit_event_names_its_target_and_outcome() -> None:
    event = {"topic": "audit", "kind": "refused", "name": "shop", "message": "stop job, by ann"}
    assert describe_event(event) == ("refused: shop: stop job, by ann", "")
