"""Tests for bind mounts whose paths are relative to the compose file.

Data goes into volumes, configuration is stored in the cluster, and anything else is an error.
"""

import hashlib
from typing import Any

import msgspec
import pytest

from cube.compose.hostpaths import FILES_MAX
from cube.compose.project import API, Composed
from cube.compose.surroundings import Bundle, LocalFile, LocalFiles
from cube.data.specs.project_files import inner_paths
from cube.model.job import MountType
from cube.model.storage.bundles import Listing
from cube.model.storage.stored_values import CONFIG_BYTES_MAX, SECRET_BYTES_MAX
from tests.support.compose.hostpaths import directory, file, mounted
from tests.unit.compose.composing import composed, errors


def web(*volumes: object) -> dict[str, Any]:
    return {"services": {"web": {"image": "nginx", "volumes": list(volumes)}}}


def shown(found: Composed) -> list[tuple[str, str, str]]:
    return [(one.type.value, one.source, one.target) for one in found.spec.groups["web"].mounts]


@pytest.mark.parametrize("there", [None, directory(), directory(_gitkeep=b"")])
@pytest.mark.parametrize(
    "volume", ["./data:/data", {"type": "bind", "source": "data", "target": "/data"}]
)
def test_bind_mount_of_missing_or_empty_directory_becomes_a_volume(
    there: LocalFiles | None, volume: object
) -> None:
    found = composed(web(volume), mounted(data=there))
    assert shown(found) == [("volume", "shop.data", "/data")]
    assert found.notes[0].startswith(
        'services.web.volumes[0]: "data" has no files yet; its data is stored in the volume shop.data'
    )


def test_bind_mounted_file_becomes_a_secret_if_private_and_a_config_otherwise() -> None:
    found = composed(
        web("./nginx.conf:/etc/nginx/nginx.conf:ro", "./key:/key:ro", "./run.sh:/run.sh:ro"),
        mounted(nginx_conf=file(), key=file(b"\0", 0o600), run_sh=file(b"#!", 0o755)),
    )
    assert [(str(one.ref), one.data) for one in found.to_store] == [
        ("config shop.nginx.conf", b"text\n"),
        ("config shop.run.sh", b"#!"),
        ("secret shop.key", b"\0"),
    ]
    mounts = found.spec.groups["web"].mounts
    assert [(one.type, one.target, one.mode) for one in mounts] == [
        (MountType.CONFIG, "/etc/nginx/nginx.conf", 0o644),
        (MountType.SECRET, "/key", 0o600),
        (MountType.CONFIG, "/run.sh", 0o755),
    ]
    assert not any("volumes" in note for note in found.notes)


def test_bind_mounted_file_overrides_the_same_path_in_a_bind_mounted_directory() -> None:
    conf = LocalFiles({"a.conf": LocalFile(b"a"), "sub/b.conf": LocalFile(b"b")}, is_directory=True)
    found = composed(
        web("./conf.d:/etc/conf.d:ro", "./own.conf:/etc/conf.d/a.conf:ro"),
        mounted(conf_d=conf, own_conf=file()),
    )
    assert shown(found) == [
        ("tmpfs", "", "/etc/conf.d"),
        ("config", "shop.conf.d_sub_b.conf", "/etc/conf.d/sub/b.conf"),
        ("config", "shop.own.conf", "/etc/conf.d/a.conf"),
    ]


def test_writable_bind_mounts_become_volumes_initialised_with_the_local_files() -> None:
    found = composed(
        web("./conf.d:/etc/conf.d", "./own.conf:/etc/conf.d/a.conf"),
        mounted(conf_d=directory(a_conf=b"a"), own_conf=file()),
    )
    assert [(m.type, m.source, m.target, m.copy_to) for m in found.spec.groups["web"].mounts] == [
        ("volume", "shop.conf.d", "/etc/conf.d", ""),
        ("config", "shop.conf.d_a.conf", "/etc/conf.d/a.conf", "/etc/conf.d"),
        ("volume", "shop.own.conf.cube-file", "/etc/conf.d/a.conf", ""),
        ("config", "shop.own.conf", "/etc/conf.d/a.conf", "/etc/conf.d/a.conf"),
    ]


@pytest.mark.parametrize("there", [None, directory(), directory(a_txt=b"a")])
@pytest.mark.parametrize("names", [("reader", "writer"), ("writer", "reader")])
def test_path_that_one_service_writes_to_becomes_a_volume_shared_by_all_services(
    there: LocalFiles | None, names: tuple[str, str]
) -> None:
    options = {"reader": ":ro", "writer": ""}
    services = {name: {"image": "x", "volumes": [f"./html:/srv{options[name]}"]} for name in names}
    groups = composed({"services": services}, mounted(html=there)).spec.groups
    for name in names:
        volume = groups[name].mounts[0]
        assert (volume.type, volume.source, volume.shared) == ("volume", "shop.html", True)
        assert volume.read_only == (name == "reader")


BUNDLE = Bundle("/srv/shop/x", Listing(()), b"manifest")
SOURCE = f"shop/cube-files@sha256:{hashlib.sha256(b'manifest').hexdigest()}"


def packable(there: LocalFiles, result: Bundle | str = BUNDLE) -> LocalFiles:
    return msgspec.structs.replace(there, pack=lambda *_: result)


@pytest.mark.parametrize(
    ("there", "option", "volume"),
    [
        (file(b"\0"), "", "shop.x.cube-file"),
        (directory(x_png=b"\xff"), "", "shop.x"),
        (directory(a_txt=b"a", b_png=b"\xff", x_bin=b"\xff"), "", "shop.x"),
        (LocalFiles({}, True, is_large=True), "", "shop.x"),
        (file(bytes(CONFIG_BYTES_MAX + 1)), ":ro", ""),
        (file(bytes(SECRET_BYTES_MAX + 1), 0o600), ":ro", ""),
        (directory(**{f"f{n}": b"" for n in range(FILES_MAX + 1)}), ":ro", ""),
        (directory(**{"a b": b"1", "a-b": b"2"}), ":ro", ""),
        (directory(**{"new\nline": b"1"}), ":ro", ""),
    ],
)
def test_local_files_that_do_not_fit_into_configs_are_sent_as_a_bundle(
    there: LocalFiles, option: str, volume: str
) -> None:
    found = composed(web(f"./x:/x{option}"), mounted(x=packable(there)))
    mounts = [(one.type, one.source, one.copy_to) for one in found.spec.groups["web"].mounts]
    writable = [("volume", volume, ""), ("files", SOURCE, "/x")]
    assert mounts == (writable if volume else [("files", SOURCE, "")])
    assert [one.source for one in found.to_send] == [SOURCE] and not found.to_store


def test_small_directories_become_bundles_when_their_files_would_take_too_many_mounts() -> None:
    there = packable(directory(**{f"f{n}": b"" for n in range(30)}))
    found = composed(web("./a:/a:ro", "./b:/b:ro", "./c:/c:ro"), mounted(a=there, b=there, c=there))
    assert [one.type for one in found.spec.groups["web"].mounts] == ["files"] * 3


@pytest.mark.parametrize(("services", "paths"), [(1, 100), (40, 1)])
@pytest.mark.parametrize("option", ["", ":ro"])
def test_hundreds_of_files_in_small_directories_become_bundles(
    services: int, paths: int, option: str
) -> None:
    there = packable(directory(**{f"f{n}": b"x" for n in range(30)}))
    names = [[f"d{one}-{n}" for n in range(paths)] for one in range(services)]
    trees = {
        own[0]: {"image": "x", "volumes": [f"./{name}:/{name}{option}" for name in own]}
        for own in names
    }
    inputs = mounted(**{name: there for own in names for name in own})
    found = composed({"services": trees}, inputs)
    assert len(found.to_send) == services * paths and not found.to_store


def test_read_only_mount_of_a_written_directory_shows_the_volumes_inside_it() -> None:
    file_ = web("./www:/www:ro")
    file_["services"]["php"] = {"image": "php", "volumes": ["./www:/www"]}
    file_["services"]["acme"] = {"image": "acme", "volumes": ["./www/a/acme:/acme"]}
    outer, inner = composed(file_).spec.groups["web"].mounts
    assert (inner.source, inner.target) == ("shop.www_a_acme", "/www/a/acme")
    assert outer.read_only and inner.read_only and inner_paths(outer, [outer, inner]) == [inner]


@pytest.mark.parametrize("option", ["", ":ro"])
def test_large_directory_is_not_sent_when_its_volume_was_imported(option: str) -> None:
    inputs = mounted(x=packable(LocalFiles({}, True, is_large=True)))
    names = frozenset({"shop.x"})
    found = composed(
        web(f"./x:/x{option}"), msgspec.structs.replace(inputs, volumes=names, imported=names)
    )
    assert [one.type for one in found.spec.groups["web"].mounts] == ["volume"] and not found.to_send


@pytest.mark.parametrize(
    "there",
    [
        LocalFiles({}, True, "cannot be read (Permission denied)"),
        packable(directory(x_db=b"\xff"), "cannot be read (Permission denied)"),
    ],
)
def test_bind_mount_of_local_files_that_cannot_be_copied_to_nodes_is_rejected(
    there: LocalFiles,
) -> None:
    found = errors(web("./x:/x"), mounted(x=there))["services.web.volumes[0]"]
    assert "cannot be read (Permission" in found and "cube volume import shop.x" in found
    assert "mount /srv/shop/x:/x to use a copy on the node" in found


def test_two_paths_that_map_to_the_same_volume_name_are_rejected() -> None:
    found = errors(web("./a/b:/1", "./a_b:/2"))
    assert (
        'maps to the volume shop.a_b, which is already used for "a/b"'
        in found["services.web.volumes[1]"]
    )


def test_relative_mounts_are_rejected_when_submitted_through_the_api() -> None:
    found = errors({"name": "shop", **web("./data:/data", "~/x:/x")}, API)
    for number in (0, 1):
        assert (
            "is a local path, which cannot be read through the API"
            in found[f"services.web.volumes[{number}]"]
        )


@pytest.mark.parametrize(
    ("volume", "is_made"),
    [
        ("/srv/data:/data", True),
        ("/srv/data:/data:ro", False),
        ("/var/run/docker.sock:/var/run/docker.sock", False),
        ("/etc/localtime:/etc/localtime", False),
        ("/etc/dns/:/etc/dns", True),
        ("/etc/dns/:/etc/dns:ro", False),
        ("/sys/fs/cgroup/:/sys/fs/cgroup", False),
        ("/:/host", False),
        ({"type": "bind", "source": "/srv/a", "target": "/a"}, False),
        (
            {
                "type": "bind",
                "source": "/etc/a",
                "target": "/a",
                "bind": {"create_host_path": True},
            },
            True,
        ),
    ],
)
def test_missing_bind_mount_source_is_created_only_if_it_looks_like_a_data_directory(
    volume: object, is_made: bool
) -> None:
    found = composed(web(volume))
    (mount,) = found.spec.groups["web"].mounts
    assert (mount.type, mount.create, mount.shared) == (MountType.BIND, is_made, False)
    assert any("so containers stay on the node" in note for note in found.notes) is is_made


def test_mounted_website_directory_includes_images_and_fonts() -> None:
    site = directory(index_html=b"<img src=logo.png>", logo_png=b"\x89PNG\0", a_woff2=b"\xff")
    found = composed(web("./site:/srv"), mounted(site=site))
    assert {one.ref.name for one in found.to_store} == {
        "shop.site_index.html", "shop.site_logo.png", "shop.site_a.woff2"
    }  # fmt: skip


@pytest.mark.parametrize("source", ["data", "./data", "/srv/data"])
def test_volume_mounted_by_several_services_is_marked_as_shared(source: str) -> None:
    services = {
        name: {"image": "nginx", "volumes": [f"{source}:/data", f"{name}:/own"]} for name in "ab"
    }
    file: dict[str, Any] = {"services": services, "volumes": {"data": {}, "a": {}, "b": {}}}
    for group in composed(file).spec.groups.values():
        assert [mount.shared for mount in group.mounts] == [True, False]
    everywhere = {name: {**one, "deploy": {"mode": "global"}} for name, one in services.items()}
    for group in composed({**file, "services": everywhere}).spec.groups.values():
        assert [mount.shared for mount in group.mounts] == [False, False]


@pytest.mark.parametrize("mode", ["ro", "rw"])
@pytest.mark.parametrize("files", [{}, {"a": LocalFile(b"a")}])
def test_empty_directory_that_is_left_out_is_reported(
    mode: str, files: dict[str, LocalFile]
) -> None:
    there = LocalFiles(files, is_directory=True, empty_directories=("cache", "logs"))
    found = composed(web(f"./data:/data:{mode}"), mounted(data=there))
    assert any('"data/cache" and 1 more' in note for note in found.notes)


def test_empty_directory_with_a_mount_of_its_own_is_not_reported() -> None:
    there = LocalFiles({}, is_directory=True, empty_directories=("logs",))
    found = composed(web("./data:/data", "./data/logs:/logs"), mounted(data=there))
    assert not any("empty director" in note for note in found.notes)


@pytest.mark.parametrize(
    ("volume", "owners"),
    [
        ("./data:/data", [(991, 992), (991, 992), (None, 33), (None, None)]),
        ("./data:/data:ro", [(None, None), (991, 992), (None, None), (None, None)]),
    ],
)
def test_small_directory_keeps_the_owners_of_its_files(
    volume: str, owners: list[tuple[int | None, int | None]]
) -> None:
    kept = {"": (991, 992), "a": (991, 992), "b": (None, 33)}
    files = msgspec.structs.replace(directory(a=b"1", b=b"2", c=b"3"), kept_owners=kept)
    mounts = composed(web(volume), mounted(data=files)).spec.groups["web"].mounts
    assert [(mount.uid, mount.gid) for mount in mounts] == owners


def test_small_directory_becomes_a_bundle_if_a_directory_in_it_has_another_owner() -> None:
    bundle = Bundle("/srv/shop/data", Listing(()), b"{}")
    files = msgspec.structs.replace(
        directory(a=b"1"), odd_directories=("cache",), pack=lambda *_: bundle
    )
    assert len(composed(web("./data:/data"), mounted(data=files)).to_send) == 1
