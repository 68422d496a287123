"""Tests for `driver_opts`, mount options, `volumes_from` and paths below other paths."""

from typing import Any

import msgspec
import pytest

from cube.compose.project import Composed
from cube.compose.surroundings import LocalFile, LocalFiles
from cube.data.deploys.mount_changes import storage_changes
from cube.model.job import MountSpec, MountType
from cube.model.security.app_names import names_in
from cube.model.security.apps import NameKind
from cube.model.security.privileges import required_privileges
from cube.model.storage.volumes import volumes_of, written_by
from tests.unit.compose.composing import around, composed, errors, service, service_errors

NFS = {"type": "nfs", "o": "addr=192.0.2.1,rw", "device": ":/uploads"}


def project(options: dict[str, str] | None = None, **services: list[object]) -> dict[str, Any]:
    return {
        "services": {name: {"image": "nginx", "volumes": v} for name, v in services.items()},
        "volumes": {"data": {"driver_opts": options}, "other": None},
    }


def places(found: Composed, group: str) -> list[tuple[str, str]]:
    return [(mount.source, mount.target) for mount in found.spec.groups[group].mounts]


def test_network_volume_pins_no_task_and_needs_permission() -> None:
    spec = composed(project(NFS, web=["data:/a"], worker=["data:/b"])).spec
    web = spec.groups["web"]
    assert web.mounts == (
        MountSpec(MountType.FILESYSTEM, "/a", ":/uploads", fs_type="nfs", options=NFS["o"]),
    )
    assert volumes_of(web) == ()
    assert web.forbids_overlap
    assert NameKind.ALLOW.of("network_volumes") in names_in(spec)


@pytest.mark.parametrize(
    "options",
    [
        {"type": "none", "o": "bind"},
        {"o": "rw, rbind"},
        {"type": "nfs", "o": "addr=192.0.2.1,bind"},
        {"type": "tmpfs", "o": "rbind"},
        {"type": "overlay", "o": "lowerdir=/etc:/root"},
        {"type": "proc"},
        {"type": "ext4"},
    ],
)
def test_local_file_system_needs_bind_and_stays_on_its_node(options: dict[str, str]) -> None:
    web = composed(project(options | {"device": "/srv/x"}, web=["data:/a"])).spec.groups["web"]
    assert required_privileges(web.docker, web.mounts) == ("bind",)
    assert volumes_of(web) == ("/srv/x",)


ZONE = {"type": "bind", "source": "/etc/timezone", "target": "/a", "read_only": True}


@pytest.mark.parametrize(
    ("volume", "needed"),
    [
        ("/etc/localtime:/etc/localtime:ro", ()),
        ("/etc/timezone:/etc/TZ:ro", ()),
        (ZONE | {"bind": {"create_host_path": True}}, ()),
        ("/etc/localtime:/etc/localtime", ("bind",)),
        ("/etc/localtime:/a:ro,rshared", ("bind",)),
        ("/etc/localtime/../shadow:/a:ro", ("bind",)),
        ("/usr/share/zoneinfo/Asia/Shanghai:/etc/localtime:ro", ()),
        ("/usr/share/zoneinfo:/usr/share/zoneinfo:ro", ()),
        ("/usr/share/zoneinfo/../../../etc:/a:ro", ("bind",)),
        ("/etc/localtime.d:/a:ro", ("bind",)),
        ("/etc/shadow:/etc/localtime:ro", ("bind",)),
        (ZONE | {"volume": {"subpath": "a"}}, ("bind",)),
    ],
)
def test_only_reading_the_time_zone_needs_no_bind(volume: object, needed: tuple[str, ...]) -> None:
    web = composed({"services": {"web": {"image": "a", "volumes": [volume]}}}).spec.groups["web"]
    assert required_privileges(web.docker, web.mounts) == needed


@pytest.mark.parametrize(
    "login", ["password=hunter2", "pass=hun,,ter2", "pass2=hunter2", "user=ann%hunter2"]
)
def test_password_in_options_is_stored_as_a_secret(login: str) -> None:
    options = {"type": "cifs", "device": "//nas/share", "o": f"uid=1,{login},vers=3.0"}
    found = composed(project(options, web=["data:/a"]))
    (mount,), (secret,) = found.spec.groups["web"].mounts, found.to_store
    assert (mount.options, mount.options_secret) == ("uid=1,vers=3.0", secret.ref.name)
    assert secret.data == login.encode()
    assert NameKind.SECRET.of(secret.ref.name) in names_in(found.spec)
    assert "ter2" not in repr((found.spec, found.notes))


@pytest.mark.parametrize("options", ["password=x", "addr=192.0.2.1,rbind"])
def test_job_cannot_have_password_or_bind_in_options(options: str) -> None:
    mount = {"type": "filesystem", "fs_type": "nfs", "source": "/", "target": "/a"}
    assert service_errors({"x-cube": {"mounts": [mount | {"options": options}]}})


@pytest.mark.parametrize("old", [None, NFS | {"o": "addr=192.0.2.2"}, NFS | {"device": ":/b"}])
def test_change_of_storage_is_reported(old: dict[str, str] | None) -> None:
    before, after = (composed(project(options, web=["data:/a"])).spec for options in (old, NFS))
    assert storage_changes(before, after)
    assert storage_changes(after, before)
    assert not storage_changes(after, after)


@pytest.mark.parametrize(
    ("fs_type", "option"),
    [
        ("cifs", "ip"),
        ("cifs", "unc"),
        ("cifs", "prefixpath"),
        ("nfs", "port"),
        ("overlay", "lowerdir"),
        ("ceph", "mon_addr"),
        ("ceph", "mds_namespace"),
        ("btrfs", "subvol"),
        ("btrfs", "subvolid"),
        ("overlay", "upperdir"),
    ],
)
def test_change_of_an_option_that_selects_the_data_is_reported(fs_type: str, option: str) -> None:
    before, tuned, after = (
        composed(project({"type": fs_type, "device": "/x", "o": o}, web=["data:/a"])).spec
        for o in (f"{option}=1", f"noatime,{option}=1", f"{option}=2")
    )
    assert storage_changes(before, after)
    assert not storage_changes(before, tuned)


def test_new_volume_that_hides_part_of_a_network_volume_is_reported() -> None:
    before = composed(project(NFS, web=["data:/a"])).spec
    after = composed(project(NFS, web=["data:/a", "other:/a/in"])).spec
    assert "would hide its files in /a/in" in storage_changes(before, after)[0]


def test_file_system_on_a_device_is_storage_that_a_new_task_waits_for() -> None:
    spec = composed(project({"type": "ext4", "device": "/dev/sdb"}, db=["data:/a"])).spec
    assert written_by(spec.groups["db"]) == ("/dev/sdb",)


def test_backup_options_of_network_volume_are_rejected() -> None:
    file = project(NFS, web=["data:/a"])
    file["volumes"]["data"]["x-cube"] = {"backup": "1h"}
    assert "does not back up, move or copy" in errors(file)["volumes.data.x-cube"]


def test_tmpfs_options_are_kept() -> None:
    long = {"type": "tmpfs", "target": "/b", "tmpfs": {"mode": 0o1770}}
    web = service({"volumes": [long], "tmpfs": ["/a:uid=1000,gid=0,mode=700,ro,noatime"]})
    assert web.mounts == (
        MountSpec(MountType.TMPFS, "/b", mode=0o1770),
        MountSpec(MountType.TMPFS, "/a", "", True, mode=0o700, uid=1000, gid=0, options="noatime"),
    )
    assert service_errors({"tmpfs": ["/a:bind"]})


def test_later_mount_at_one_target_wins() -> None:
    found = composed(project(web=["data:/a", "other:/a/"]))
    assert places(found, "web") == [("shop_other", "/a/")]


def test_missing_read_only_directory_is_empty() -> None:
    found = composed(project(web=["./extras:/extras:ro"]))
    empty = MountSpec(MountType.TMPFS, "/extras", "", True, mode=0o755)
    assert found.spec.groups["web"].mounts == (empty,)
    assert "empty directory" in found.warnings[0]


@pytest.mark.parametrize(("outer", "inner"), [("", ""), (":ro", ""), ("", ":ro")])
def test_path_below_a_path_is_one_directory(outer: str, inner: str) -> None:
    found = composed(project(app=[f"./data/in:/in{inner}"], web=[f"./data:/data{outer}"]))
    assert places(found, "app") == [("shop.data_in", "/in")]
    assert places(found, "web")[1:] == [("shop.data_in", "/data/in")]
    mount = found.spec.groups["web"].mounts[1]
    assert (mount.shared, mount.read_only) == (True, bool(outer))


def test_files_below_a_path_are_copied_into_the_inner_volume() -> None:
    file = LocalFile(b"text")
    mounted = {"d": LocalFiles({"in/a": file}, True), "d/in": LocalFiles({"a": file}, True)}
    inputs = msgspec.structs.replace(around(), mounted=mounted)
    found = composed(project(app=["./d/in:/in"], web=["./d:/d"]), inputs)
    assert [mount.copy_to for mount in found.spec.groups["web"].mounts] == ["", "", "/d/in"]


def test_new_mount_that_hides_part_of_a_volume_is_reported() -> None:
    before = composed(project(web=["./data:/data"])).spec
    after = composed(project(app=["./data/in:/in"], web=["./data:/data"])).spec
    assert "would hide its files in /data/in" in storage_changes(before, after)[0]


def test_overlapping_directories_of_a_node_are_reported() -> None:
    found = composed(project(app=["/srv/d/in:/in"], web=["/srv/d:/d:ro"]))
    assert any("only if they run on the same node" in warning for warning in found.warnings)


def test_volumes_from_shares_named_and_anonymous_volumes() -> None:
    file = project(app=["data:/a", "/b", "other:/c"], web=["data:/c"])
    file["services"]["web"]["volumes_from"] = ["app:ro"]
    found = composed(file)
    assert places(found, "web") == [*places(found, "app")[:2], ("shop_data", "/c")]
    mounts = found.spec.groups["web"].mounts
    assert [(mount.shared, mount.read_only) for mount in mounts[:2]] == [(True, True)] * 2


def test_docker_socket_gets_a_warning() -> None:
    found = composed(project(web=["/var/run/docker.sock:/s:ro"]))
    assert "only the containers on the same node" in found.warnings[0]


@pytest.mark.parametrize(
    "services",
    [
        {"search.a": ["/data"], "search.b": ["/data"]},
        {"db": ["/old/data"], "db-old": [{"type": "volume", "target": "/data"}]},
        {"db": ["/a/b", "/a-b"]},
        {"web": ["db-data:/data"], "db": ["/data"]},
    ],
)
def test_anonymous_volume_is_never_shared_by_accident(services: dict[str, list[object]]) -> None:
    file = project(None, **services) | {"volumes": {"db-data": None}}
    [message] = errors(file).values()
    assert "already used by another mount" in message


def test_anonymous_volume_may_have_the_name_of_an_unused_volume() -> None:
    file = project(db=["/data", "/data/"]) | {"volumes": {"db-data": None}}
    assert composed(file).spec.groups["db"].docker.volumes == ("/data",)


def test_tmpfs_volume_cannot_be_shared_through_volumes_from() -> None:
    file = project({"type": "tmpfs", "device": "tmpfs"}, app=["data:/a"], web=[])
    file["services"]["web"]["volumes_from"] = ["app"]
    assert "cannot share a tmpfs" in errors(file)["volumes.data.driver_opts"]


TMPFS_INSIDE = {"type": "tmpfs", "target": "/a/in"}


@pytest.mark.parametrize("outer", ["data:/a", "data:/a:ro", "/srv/d:/a", "/etc/d:/a/"])
@pytest.mark.parametrize("added", [TMPFS_INSIDE, "/srv/x:/a/in:ro", "./none:/a/in:ro"])
def test_any_new_mount_inside_stored_data_is_reported(outer: str, added: object) -> None:
    before = composed(project(web=[outer])).spec
    after = composed(project(web=[outer, added])).spec
    [change] = storage_changes(before, after)
    assert "would hide its files in /a/in" in change
    assert not storage_changes(after, after)


def test_new_read_only_files_inside_a_volume_are_reported_once() -> None:
    file = LocalFile(b"text")
    mounted = {"d": LocalFiles({"a": file, "b": file}, True), "f": LocalFiles({"": file})}
    inputs = msgspec.structs.replace(around(), mounted=mounted)
    before = composed(project(web=["data:/a"])).spec
    for added in ("./d:/a/in:ro", "./f:/a/in:ro"):
        assert (
            len(storage_changes(before, composed(project(web=["data:/a", added]), inputs).spec))
            == 1
        )


@pytest.mark.parametrize(
    ("old", "new", "is_reported"),
    [
        (["data:/a"], ["data:/a:nocopy", TMPFS_INSIDE], True),
        (["data:/b"], ["data:/a", TMPFS_INSIDE], True),
        (["data:/a", "/x:/a/in/x:ro"], ["data:/a", "/x:/a/in/x:ro", TMPFS_INSIDE], True),
        (["data:/a", TMPFS_INSIDE], ["data:/a", TMPFS_INSIDE, "/x:/a/in/x:ro"], False),
        (["data:/a", "other:/a/in"], ["data:/b", "other:/b/in"], False),
        (["data:/a"], ["data:/a", "/x:/ab:ro"], False),
        (["/srv/d:/a"], ["/srv/d:/a", "/srv/d/in:/a/in:ro"], False),
        (["/dev:/a"], ["/dev:/a", TMPFS_INSIDE], False),
    ],
)
def test_mount_is_reported_only_if_it_hides_files_that_were_visible(
    old: list[object], new: list[object], is_reported: bool
) -> None:
    before, after = (composed(project(web=mounts)).spec for mounts in (old, new))
    assert bool(storage_changes(before, after)) == is_reported


def test_network_volume_that_is_dropped_or_replaced_at_another_target_is_reported() -> None:
    before = composed(project(NFS, web=["data:/a"])).spec
    elsewhere = project(NFS | {"o": "addr=192.0.2.2"}, web=["data:/b"])
    assert storage_changes(before, composed(elsewhere).spec)
    assert storage_changes(before, composed(project(NFS, web=[])).spec)
    assert not storage_changes(before, composed(project(NFS, web=["data:/b"])).spec)


@pytest.mark.parametrize(
    ("kind", "source", "mode", "expected"),
    [
        ("secrets", {"file": "f"}, 0o644, 0o644),
        ("secrets", {"file": "f"}, 0o600, 0o600),
        ("secrets", {"environment": "A"}, 0o600, 0o444),
        ("secrets", {"external": True}, 0o600, 0o444),
        ("configs", {"file": "f"}, 0o755, 0o755),
        ("configs", {"file": "f"}, 0o600, 0o644),
        ("configs", {"content": "f"}, 0o755, 0o444),
    ],
)
def test_secret_or_config_has_the_mode_of_its_file(
    kind: str, source: dict[str, object], mode: int, expected: int
) -> None:
    inputs = msgspec.structs.replace(around({"A": "a"}, {"f": "a"}), file_modes={"f": mode})
    found = composed(
        {"services": {"web": {"image": "a", kind: ["x"]}}, kind: {"x": source}}, inputs
    )
    assert found.spec.groups["web"].mounts[0].mode == expected
    assert any("mode: 0444" in warning for warning in found.warnings) == (expected == 0o600)


def test_secret_of_a_process_is_not_readable_by_its_group() -> None:
    web = {"command": "a", "secrets": ["x"], "x-cube": {"driver": "process"}}
    found = composed({"services": {"web": web}, "secrets": {"x": {"external": True}}})
    assert found.spec.groups["web"].mounts[0].mode == 0o400


@pytest.mark.parametrize(
    ("keys", "is_warned"),
    [
        ({}, True),
        ({"cap_add": ["NET_ADMIN"]}, True),
        ({"cap_add": ["cap_net_raw"]}, False),
        ({"cap_drop": ["ALL"]}, False),
        ({"privileged": True}, False),
        ({"network_mode": "none"}, False),
    ],
)
def test_host_network_without_net_raw_is_reported(keys: dict[str, object], is_warned: bool) -> None:
    found = composed({"services": {"web": {"image": "a", "network_mode": "host", **keys}}})
    assert any("cap_add: [NET_RAW]" in warning for warning in found.warnings) == is_warned
