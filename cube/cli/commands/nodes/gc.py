"""The `cube node gc` command, which lists or removes unused images and task output."""

import click

from cube.cli.context import Settings, command
from cube.cli.exits import FAILED, CommandError, clean
from cube.cli.output import age, note, out, print_json_result, raw, table
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.units import format_duration, format_size, plural
from cube.model.views.node_gc import GcDiskView, GcDoneView, GcImageView, GcOutputView
from cube.model.views.nodes import NodeView

ID_CHARS = 12  # length of the id shown for an unnamed image, as in Docker


@command("gc")
@click.argument("name", required=False, metavar="[NODE]")
@click.option(
    "--plan",
    "--dry-run",
    is_flag=True,
    help="Only show what would be removed, and what would be kept and why.",
)
def node_gc(settings: Settings, name: str | None, plan: bool) -> None:
    """Remove unused images pulled by Cube and leftovers from old tasks, on one or all nodes."""
    client = settings.client
    nodes = [client.node(name)] if name else client.nodes()
    rows: list[list[str]] = []
    notes: list[str] = []
    failed: list[str] = []
    for node in nodes:
        try:
            if not name and node.status in ("down", "left"):
                note(f"note: {node.name} is {node.status}; skipping it")
                failed += [node.name] if node.status == "down" else []
                continue
            if plan:
                problems = _plan(settings, client, node, rows, notes)
            else:
                problems = _clean(settings, client, node)
        except ApiProblem as problem:
            if name:
                raise
            problems = (problem.detail,)
        for text in problems:
            note(f"note: {node.name}: {clean(text)}")
        if problems:
            failed.append(node.name)
    if rows:
        table(["NODE", "", "WHAT", "NAME", "SIZE", "LAST USED", "WHY"], rows)
    for text in notes:
        note(text)
    if failed:
        what = "could not check everything" if plan else "could not clean up everything"
        raise CommandError(
            FAILED,
            f"{', '.join(failed)} {what}",
            hint="\n".join(f"cube node show {n}" for n in failed),
        )


# -- Planning --------------------------------------------------------------------------------------


def _plan(
    settings: Settings, client: Client, node: NodeView, rows: list[list[str]], notes: list[str]
) -> tuple[str, ...]:
    """Append a node's cleanup plan to `rows` and `notes`, and return any problems found."""
    if settings.output == "json":
        raw(client.read_raw(f"/v1/nodes/{node.id}/gc"))
        return ()
    plan = client.gc_plan(node.id)
    removable_images = [item for item in plan.images if item.keep is None]
    removable_outputs = [item for item in plan.outputs if item.keep is None]
    if settings.output == "name":
        for text in [
            *(_name(item) for item in removable_images),
            *(item.task_id for item in removable_outputs),
        ]:
            out(text)
        return plan.problems
    node_rows = [_image_row(item) for item in removable_images]
    node_rows += [
        ["remove", "output", item.task_id, "–", "–", "its task no longer exists"]
        for item in removable_outputs
    ]
    node_rows += [_image_row(item) for item in plan.images if item.keep is not None]
    if settings.output == "wide":
        node_rows += [_output_row(item) for item in plan.outputs if item.keep is not None]
    rows += [[plan.node, *row] for row in node_rows]
    if plan.disk is not None:
        notes.append(f"{plan.node}: {_disk(plan.disk)}")
    if kept_outputs := len(plan.outputs) - len(removable_outputs):
        notes.append(
            f"{plan.node}: output of {plural(kept_outputs, 'finished task')} is kept until the "
            "task history is pruned (see cube cluster settings)"
        )
    if (failures := plan.failures) is not None and failures.count:
        notes.append(
            f"{plan.node}: output of {plural(failures.count, 'failed attempt')} is kept for "
            f"{format_duration(round(failures.kept_for * 1000))}, using "
            f"{format_size(failures.size_bytes)} of {format_size(failures.max_size_bytes)} "
            "([gc] failed_for, failed_size)"
        )
    if removable_images or removable_outputs:
        what = _format_counts(len(removable_images), len(removable_outputs))
        notes.append(f"{plan.node}: {what} would be removed. next: cube node gc {plan.node}")
    elif not plan.problems:
        notes.append(f"{plan.node}: nothing to remove")
    return plan.problems


def _disk(disk: GcDiskView) -> str:
    free = f"{format_size(disk.free_bytes)} of {format_size(disk.total_bytes)} free in {disk.path}"
    if disk.wanted_free_bytes is None:
        return f"{free}; images are only removed manually ([gc] image_disk_percent = 100)"
    least = format_size(disk.wanted_free_bytes)
    if disk.free_bytes < disk.wanted_free_bytes:
        return f"{free}, less than {least}: unused images are being deleted automatically"
    return (
        f"{free}; builds that the cluster has dropped are deleted automatically, and other unused "
        f"images when free space falls below {least}"
    )


def _image_row(image: GcImageView) -> list[str]:
    used = "–" if image.used_at is None else f"{age(image.used_at)} ago"
    what = "remove" if image.keep is None else "keep"
    why = "unused" if image.keep is None else clean(image.keep)
    return [what, "image", _name(image), format_size(image.size_bytes), used, why]


def _output_row(task_output: GcOutputView) -> list[str]:
    ended = "–" if task_output.ended_at is None else f"{age(task_output.ended_at)} ago"
    return [
        "keep",
        "output",
        task_output.task or task_output.task_id,
        "–",
        ended,
        clean(task_output.keep or ""),
    ]


def _name(image: GcImageView) -> str:
    """Return an image's tag. Fall back to its digest reference, and then to its short id."""
    if not image.names:
        return image.id.removeprefix("sha256:")[:ID_CHARS]
    tags = [name for name in image.names if "@" not in name]
    return clean((tags or list(image.names))[0])


# -- Cleanup ---------------------------------------------------------------------------------------


def _clean(settings: Settings, client: Client, node: NodeView) -> tuple[str, ...]:
    """Run garbage collection on a node and return the problems that it reported."""
    images = outputs = freed_bytes = 0
    problems: dict[str, None] = {}
    while True:
        done = client.run_gc(node.id)
        print_json_result(settings, done)
        images += len(done.images)
        outputs += len(done.outputs)
        freed_bytes += done.freed_bytes
        problems.update(dict.fromkeys(done.problems))
        if settings.output != "json":
            _print(settings, done)
        if not done.more:
            break
    if not images and not outputs and not problems:
        note(f"{node.name}: nothing was removed. next: cube node gc {node.name} --plan")
    elif images or outputs:
        freed = f", {format_size(freed_bytes)} freed" if images else ""
        note(f"{node.name}: {_format_counts(images, outputs)} removed{freed}")
    return tuple(problems)


def _print(settings: Settings, done: GcDoneView) -> None:
    is_bare = settings.output == "name"
    for image in done.images:
        size = format_size(image.size_bytes)
        out(_name(image) if is_bare else f"{done.node}  removed image {_name(image)}  {size}")
    for item in done.outputs:
        out(
            item.task_id
            if is_bare
            else f"{done.node}  removed output of {item.task_id}  {item.driver}"
        )


def _format_counts(images: int, outputs: int) -> str:
    parts = [plural(images, "image")] if images else []
    if outputs:
        parts.append(f"output of {plural(outputs, 'old task')}")
    return " and ".join(parts)
