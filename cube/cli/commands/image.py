"""The `cube image` commands, which manage the images stored in the cluster."""

from collections.abc import Sequence
from pathlib import Path

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import FAILED, USAGE, CommandError, clean
from cube.cli.output import age, note, out, print_json_result, raw, table
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.images.repository import short, split
from cube.model.units import format_size, plural
from cube.model.views.images import ImageUserView, ImageView

SHOWN_MAX = 3  # maximum number of tags or jobs shown in one row


@group("image")
def image() -> None:
    """Manage the images stored in the cluster."""


@command("ls")
@click.argument("repository", required=False, metavar="[REPOSITORY]")
def image_ls(settings: Settings, repository: str | None) -> None:
    """List the cluster's images, newest first, and the jobs that use them."""
    client = settings.client
    if settings.output == "json":
        path = f"/v1/images/{repository}" if repository else "/v1/images"
        raw(client.read_raw(path, limit="" if repository else "1000"))
        return
    images = list(client.image(repository).images) if repository else client.images()
    if settings.output == "name":
        for item in images:
            for name in _names(item):
                out(name)
        return
    if not images:
        note("no images yet; all images come from registries. next: cube image push IMAGE")
        return
    _print(settings, images)


def _print(settings: Settings, images: list[ImageView]) -> None:
    is_wide = settings.output == "wide"
    rows = [
        [
            item.repository,
            (", ".join(item.tags) if is_wide else _abbreviate(item.tags))
            or f"@{short(item.digest)}",
            format_size(item.size_bytes),
            age(item.pushed_at),
            _abbreviate([user.job for user in item.used_by]) or "–",
            *([item.digest, ", ".join(item.platforms), item.actor] if is_wide else []),
        ]
        for item in images
    ]
    more = ["DIGEST", "PLATFORMS", "PUSHED BY"] if is_wide else []
    header = ["REPOSITORY", "TAGS", "SIZE", "PUSHED", "USED BY", *more]
    table(header, rows, spare=("PUSHED",))
    note(f"next: cube image show {_names(images[0])[0]}")


@command("show")
@click.argument("name", metavar="NAME[:TAG|@DIGEST]")
def image_show(settings: Settings, name: str) -> None:
    """Show an image's size and platforms, and the jobs that use it.

    Without a tag, show all images with that name.
    """
    client = settings.client
    if settings.output == "json":
        raw(client.read_raw(f"/v1/images/{name}"))
        return
    view = client.image(name)
    if settings.output == "name":
        for item in view.images:
            out(_names(item)[0])
        return
    if not split(name)[1] and len(view.images) > 1:
        out(f"{view.name}   {plural(len(view.images), 'image')}, {format_size(view.size_bytes)}")
        _print(settings, list(view.images))
        return
    item = view.images[0]
    _print_details(item, name if split(name)[1] in item.tags else _names(item)[0])


def _print_details(image: ImageView, name: str) -> None:
    by = f" by {clean(image.actor)}" if image.actor else ""
    out(f"{name}   {format_size(image.size_bytes)}   pushed {age(image.pushed_at)} ago{by}")
    rows = [["digest", image.digest]]
    if len(image.tags) > 1:
        rows.append(["tags", ", ".join(image.tags)])
    if image.platforms:
        rows.append(["platforms", clean(", ".join(image.platforms))])
    rows.append(["used by", "; ".join(map(_format_user, image.used_by)) or "no job"])
    if image.nodes is not None:
        rows.append(["stored on", ", ".join(image.nodes) or "–"])
    for label, text in rows:
        out(f"{label:<10} {text}")
    if image.used_by:
        note(f"next: cube status {image.used_by[0].job}")
    else:
        note(f"next: cube run --image {name}")


def _format_user(user: ImageUserView) -> str:
    versions = ", ".join(f"v{item}" for item in user.versions)
    return f"{user.job} {versions} ({plural(user.tasks, 'task')})"


@command("rm")
@click.argument("names", nargs=-1, required=True, metavar="NAME[:TAG|@DIGEST]...")
@yes_option
def image_rm(settings: Settings, names: tuple[str, ...], yes: bool) -> None:
    """Remove images that no job needs.

    Without a tag, remove all images with that name.
    """
    client = settings.client
    failed: list[ApiProblem] = []
    wanted = {
        name: [name] if split(name)[1] else _repository_references(client, name) for name in names
    }
    each = [name if split(name)[1] else f"all images of {name}" for name in names]
    confirm(f"remove {', '.join(each)}{settings.at_cluster}", yes=yes)
    for name, images in wanted.items():
        for item in images:
            try:
                print_json_result(settings, client.remove_image(item))
            except ApiProblem as problem:
                if len(names) == 1 and item == name:
                    problem.hint = problem.hint or "cube image ls"
                    raise
                failed.append(problem)
                note(clean(problem.detail))
            else:
                note(f"removed image {item}")
    if failed:
        what = f"{plural(len(failed), 'image')} could not be removed"
        raise CommandError(FAILED, what, hint="cube image ls")
    note("next: cube image ls")


def _repository_references(client: Client, name: str) -> list[str]:
    return [f"{name}@{short(item.digest)}" for item in client.image(name).images]


def _names(image: ImageView) -> list[str]:
    return [f"{image.repository}:{tag}" for tag in image.tags] or [
        f"{image.repository}@{short(image.digest)}"
    ]


def _abbreviate(names: Sequence[str]) -> str:
    more = f" +{len(names) - SHOWN_MAX}" if len(names) > SHOWN_MAX else ""
    return ", ".join(names[:SHOWN_MAX]) + more


@command("push")
@click.argument("names", nargs=-1, metavar="NAME[:TAG]...|-")
@click.option(
    "--file", "file", metavar="FILE", help="Read a `docker save` archive (- for standard input)."
)
def push(settings: Settings, names: tuple[str, ...], file: str | None) -> None:
    """Push images from the local Docker Engine to the cluster. Only missing layers are sent.

    With - or --file, read the images from an archive: docker save shop/web:1 | cube image push -
    """
    if names[:1] == ("-",) and file is None:
        names = names[1:]
        file = "-"
    if file is None and not names:
        raise CommandError(
            USAGE, "no image specified", hint="cube image push NAME:TAG\ndocker image ls"
        )
    if file is None and (archive := next(filter(_is_archive, names), "")):
        raise CommandError(
            USAGE, f"{archive} is a file, not an image", hint=f"cube image push --file {archive}"
        )
    if file is None:
        from cube.cli.images.push import send

        send(settings, {name: name for name in names})
        pushed = list(names)
    else:
        from cube.cli.images.archive import send_archive

        pushed = send_archive(settings, file, names)
    from cube.cli.images.platforms import warn_if_foreign

    for name in pushed:
        warn_if_foreign(settings.client, name)
    note(f"next: cube run --image {pushed[0]}   cube image ls")


def _is_archive(name: str) -> bool:
    return name.endswith((".tar", ".tgz", ".tar.gz")) and Path(name).is_file()


for item in (push, image_ls, image_show, image_rm):
    image.add_command(item)
