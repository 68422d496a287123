"""Tests for `cube raft snapshot inspect` and `cube raft snapshot restore`."""

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from cube.agent.offline import restore as restoring
from cube.agent.offline.restore import newest_saved, read_keys, read_saved
from cube.api.handlers.cluster.raft_snapshot import encoded
from cube.cli.install.systemd import start_command
from cube.data.volumes.claims import all_volumes
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.dns import DnsSettings
from cube.model.encoding.saved_state import signed
from cube.model.errors import TooOld
from cube.model.ids import ClusterId, JobId
from cube.model.levels import LEVEL, LEVEL_0_7, OLDEST_LEVEL
from cube.model.network.addressing import NetworkSettings
from cube.model.network.ingress import IngressSettings
from cube.model.security.trust import NodeKeys, TokenRole, parse_api_token, secret_matches
from cube.model.storage.operations import VolumeSettings
from cube.model.storage.stored_values import StoredKind
from cube.raft.offline import read_contents
from cube.statemachine.snapshot import digest
from cube.trust.adapters.envelope import open_envelope
from cube.trust.joining.record import NodeRecord
from tests.fakes.keys import stored_values
from tests.support.builders import START_MS, World, job_spec
from tests.support.cli.restore import CERTIFICATES, a_world, restored_state, save
from tests.support.command_line import cube_alone
from tests.support.data_dirs import KEYS, make_data_dir
from tests.support.ports import free_ports
from tests.support.raft.offline import files

ROOT = Path(__file__).resolve().parents[4]


def keys_file(path: Path, keys: NodeKeys = KEYS) -> Path:
    path.write_bytes(msgspec.json.encode(keys))
    return path


def test_restore_creates_a_single_node_cluster_without_the_old_nodes(tmp_path: Path) -> None:
    world = a_world()
    file = save(tmp_path / "s", world.state)
    directory = tmp_path / "data"
    done = cube_alone(
        "raft",
        "snapshot",
        "restore",
        file,
        "--data-dir",
        directory,
        "--raft",
        "7801",
        "--keys",
        keys_file(tmp_path / "k"),
        "--insecure",
    )
    assert done.code == 0, done.err
    assert f"next: cube agent --data-dir {directory} --insecure --raft 7801" in done.err
    assert "stolen" in done.err and "cube cluster rotate-ca --revoke-tokens" in done.err
    assert "Never restart nodes of the old cluster" in done.err
    before, after = restored_state(directory)
    assert digest(before) == digest(world.state) == read_saved(file, KEYS).header.digest
    assert set(after.job_names) == {"shop"}
    assert (len(after.nodes), len(after.tasks)) == (0, 0)
    assert set(after.trust.removed_nodes) == set(world.state.nodes)
    record = msgspec.json.decode((directory / "node.json").read_bytes(), type=NodeRecord)
    assert (record.cluster_id, record.raft_address) == ("cluster-1", "127.0.0.1:7801")
    assert record.insecure and not (directory / "operator-token").exists()
    assert record.node_id not in world.state.nodes
    contents = read_contents(directory / "raft")
    assert contents.voters == ("127.0.0.1:7801",)
    assert contents.lineage
    assert read_keys(directory / "keys.json") == KEYS
    for name in ("keys.json", "node.json"):
        assert os.stat(directory / name).st_mode & 0o777 == 0o600


def test_restored_secrets_can_be_decrypted_with_the_supplied_keys(tmp_path: Path) -> None:
    """The restore command rejects keys from another cluster, so restored secrets can always be
    decrypted.
    """
    world = a_world()
    values = stored_values(lambda: world.state, KEYS)
    data, fingerprint = values.seal("db", b"canary")
    world.do(c.StoreVersion(StoredKind.SECRET, "db", data, 6, fingerprint))
    directory = tmp_path / "data"
    file = save(tmp_path / "s", world.state)
    done = cube_alone(
        "raft",
        "snapshot",
        "restore",
        file,
        "--data-dir",
        directory,
        "--keys",
        keys_file(tmp_path / "k"),
        "--insecure",
    )
    assert done.code == 0, done.err
    stored = restored_state(directory)[1].stored["secret/db"]
    cluster_key = read_keys(directory / "keys.json").cluster_key
    assert open_envelope(cluster_key, stored.ref.key, stored.newest.data) == b"canary"
    written = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not any(b"canary" in path.read_bytes() for path in written)


def test_restored_cluster_has_its_backups_paused(tmp_path: Path) -> None:
    world = a_world()
    world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/b")))
    file = save(tmp_path / "s", world.state)
    options = ("--data-dir", tmp_path / "data", "--keys", keys_file(tmp_path / "k"), "--insecure")
    done = cube_alone("cluster", "restore", file, *options)
    assert "volume_backups=on" in done.err
    settings = restored_state(tmp_path / "data")[1].settings
    assert settings.volumes == VolumeSettings(
        repository="s3:host/b", is_read_only=True, is_copy=True
    )


@pytest.mark.parametrize("level", [OLDEST_LEVEL, LEVEL])
def test_drill_has_a_closed_network_at_a_level_that_supports_it(tmp_path: Path, level: int) -> None:
    world = a_world()
    world.do(c.ChangeSettings(hold_level=True))
    file = save(tmp_path / "s", msgspec.structs.replace(world.state, level=level))
    options = ("--data-dir", tmp_path / "data", "--keys", keys_file(tmp_path / "k"), "--insecure")
    assert "network_outbound=on" in cube_alone("cluster", "restore", file, *options, "--drill").err
    state = restored_state(tmp_path / "data")[1]
    assert (state.settings.network.is_closed, state.level) == (True, max(level, LEVEL_0_7))


def test_real_restore_has_a_way_out_even_if_a_drill_saved_the_state(tmp_path: Path) -> None:
    world = a_world()
    world.do(c.ChangeSettings(network=NetworkSettings(is_closed=True)))
    options = ("--data-dir", tmp_path / "data", "--keys", keys_file(tmp_path / "k"), "--insecure")
    done = cube_alone("cluster", "restore", save(tmp_path / "s", world.state), *options)
    assert "can reach your customers" in done.err
    assert not restored_state(tmp_path / "data")[1].settings.network.is_closed


def test_restored_cluster_has_no_dns_provider_and_no_floating_address(tmp_path: Path) -> None:
    world, dns = a_world(), DnsSettings("cloudflare", "example.com")
    world.do(c.ChangeSettings(ingress=IngressSettings(address="192.168.1.50", dns=dns)))
    options = ("--data-dir", tmp_path / "data", "--keys", keys_file(tmp_path / "k"), "--insecure")
    done = cube_alone("cluster", "restore", save(tmp_path / "s", world.state), *options)
    assert "cube cluster settings dns_provider=cloudflare" in done.err
    assert "cube cluster settings ingress_address=192.168.1.50" in done.err
    ingress = restored_state(tmp_path / "data")[1].settings.ingress
    assert ingress == IngressSettings(dns=DnsSettings("", "example.com"))


def test_restored_node_gets_a_certificate_from_the_old_ca(tmp_path: Path) -> None:
    world = a_world(has_ca=True)
    directory = tmp_path / "data"
    done = cube_alone(
        "raft",
        "snapshot",
        "restore",
        save(tmp_path / "s", world.state),
        "--data-dir",
        directory,
        "--keys",
        keys_file(tmp_path / "k"),
    )
    assert done.code == 0, done.err
    ca = world.state.trust.ca_certificate_pem
    assert (directory / "ca.crt").read_text() == ca
    certificate = (directory / "node.crt").read_text()
    CERTIFICATES.verify_issued(certificate, ca, (directory / "node.key").read_text())
    record = msgspec.json.decode((directory / "node.json").read_bytes(), type=NodeRecord)
    assert CERTIFICATES.node_of(certificate).node_id == record.node_id
    # The user who restores the cluster gets access even if every token has been lost.
    token = parse_api_token((directory / "operator-token").read_text().strip())
    token_record = restored_state(directory)[1].trust.tokens[token.id]
    assert token_record.role is TokenRole.OPERATOR
    assert secret_matches(token.secret, token_record.hash)


def test_snapshot_inspect_shows_contents_and_detects_corruption(tmp_path: Path) -> None:
    world = a_world()
    file = save(tmp_path / "s", world.state)
    shown = cube_alone("raft", "snapshot", "inspect", file).out
    assert "1 job, 2 nodes, 3 tasks" in shown
    assert digest(world.state) in shown
    report = json.loads(cube_alone("raft", "snapshot", "inspect", file, "-o", "json").out)
    assert (report["index"], report["digest"]) == (world.state.index, digest(world.state))
    data = bytearray(file.read_bytes())
    data[-20] ^= 1
    file.write_bytes(data)
    done = cube_alone("raft", "snapshot", "inspect", file)
    assert (done.code, done.out) == (1, "")
    assert "does not match its checksum" in done.err
    assert cube_alone("raft", "snapshot", "inspect", tmp_path / "none").code == 4
    assert cube_alone("raft", "snapshot", "inspect", tmp_path).code == 2


@pytest.mark.parametrize(
    ("case", "code", "expected"),
    [
        ("no file", 4, "no such file"),
        ("flipped byte", 1, "does not match its checksum"),
        ("cut", 1, "bytes of state instead of"),
        ("something else", 1, "not a saved state"),
        ("no keys", 2, "--keys KEYS.JSON"),
        ("missing keys", 4, "no such file"),
        ("damaged keys", 1, "is not a node's key file"),
        ("another cluster's keys", 1, "the keys belong to another cluster"),
        ("not empty", 5, "--force"),
        ("running agent", 5, "another agent is using"),
        ("bad port", 2, "--raft: must be between"),
    ],
)
def test_failed_restore_leaves_the_data_directory_unchanged(
    tmp_path: Path, case: str, code: int, expected: str
) -> None:
    file = save(tmp_path / "s", a_world().state)
    keys = keys_file(tmp_path / "k")
    directory = tmp_path / "data"
    options: list[str | Path] = ["--keys", keys]
    lock_file = None
    match case:
        case "no file":
            file.unlink()
        case "flipped byte":
            data = bytearray(file.read_bytes())
            data[len(data) // 2] ^= 1
            file.write_bytes(data)
        case "cut":
            file.write_bytes(file.read_bytes()[:-1])
        case "something else":
            file.write_text('name = "shop"\n' * 10)
        case "no keys":
            options = []
        case "missing keys":
            keys.unlink()
        case "damaged keys":
            keys.write_text("{}")
        case "another cluster's keys":
            keys_file(keys, NodeKeys(cluster_key=b"x" * 32, gossip_keys=(b"g" * 32,)))
        case "not empty":
            make_data_dir(directory)
        case "running agent":
            directory.mkdir()
            lock_file = (directory / "lock").open("w")
            fcntl.flock(lock_file, fcntl.LOCK_EX)
            options.append("--force")
        case _:
            options += ["--raft", "0"]
    before = files(directory) if directory.exists() else {}
    done = cube_alone("raft", "snapshot", "restore", file, "--data-dir", directory, *options)
    assert (done.code, done.out) == (code, ""), done
    assert expected in done.err
    assert "Traceback" not in done.err
    assert (files(directory) if directory.exists() else {}) == before
    if lock_file is not None:
        lock_file.close()


def test_restore_from_directory_picks_the_newest_intact_backup(tmp_path: Path) -> None:
    """Backups are ordered by log position, because the timestamp in a file name may come from a
    wrong clock.
    """
    world, backups, keys = a_world(), tmp_path / "b", keys_file(tmp_path / "k")
    backups.mkdir()
    command = ("cluster", "restore", backups, "--keys", keys, "--insecure", "--data-dir")
    empty = cube_alone(*command, tmp_path / "data")
    assert (empty.code, "contains no complete backup" in empty.err) == (4, True)
    for name in ("cube-2099-n1", "cube-2026-n1", "cube-2027-n1"):
        world.do(c.SubmitJob(job_spec(name[5:9]), JobId(name)))
        save(backups / f"{name}.snapshot", world.state)
    newest = backups / "cube-2027-n1.snapshot"
    newest.write_bytes(newest.read_bytes()[:-1])
    done = cube_alone(*command, tmp_path / "data")
    assert done.code == 0, done.err
    assert f"skipped {newest.name!r}: it has " in done.err
    assert set(restored_state(tmp_path / "data")[1].job_names) == {"shop", "2099", "2026"}
    save(newest, msgspec.structs.replace(world.state, cluster_id=ClusterId("cluster-2")))
    done = cube_alone(*command, tmp_path / "more")
    assert (done.code, "contains backups of several clusters" in done.err) == (2, True)


def test_restore_fails_rather_than_use_an_older_backup_if_the_newest_requires_a_newer_release(
    tmp_path: Path,
) -> None:
    state = a_world().state
    save(tmp_path / "cube-2026-n1.snapshot", state)
    save(tmp_path / "cube-2027-n1.snapshot", msgspec.structs.replace(state, level=LEVEL + 1))
    with pytest.raises(TooOld):
        newest_saved(tmp_path, KEYS, lambda *_: None)


def test_forced_restore_moves_existing_data_aside(tmp_path: Path) -> None:
    """The test passes no keys, so the restore uses the keys.json that is already in the data
    directory. That file belongs to the same cluster as the snapshot.
    """
    directory = make_data_dir(tmp_path / "data")
    (directory / "tasks").mkdir()
    before = files(directory)
    world = a_world()
    file = save(tmp_path / "s", world.state)
    done = cube_alone("raft", "snapshot", "restore", file, "--data-dir", directory, "--force")
    assert done.code == 0, done.err
    (aside,) = directory.glob("before-restore-*")
    assert files(aside) == before
    # the restored node will stop any tasks that are still running in this directory
    assert (directory / "tasks").is_dir()
    assert set(restored_state(directory)[1].job_names) == {"shop"}


@pytest.mark.parametrize("name", ["_issue_certificate", "_make_raft", "make_member"])
def test_interrupted_restore_prevents_agent_from_starting_and_can_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    saved = read_saved(save(tmp_path / "s", a_world().state), KEYS)
    directory = tmp_path / "data"

    class Killed(BaseException):
        pass

    def die(*_: object) -> None:
        raise Killed

    def restore() -> None:
        restoring.restore(
            saved, directory, "127.0.0.1:7801", (), KEYS, is_insecure=True, is_forced=False
        )

    with monkeypatch.context() as patch:
        patch.setattr(restoring, name, die)
        with pytest.raises(Killed):
            restoring.restore(
                saved, directory, "127.0.0.1:7801", (), KEYS, is_insecure=True, is_forced=False
            )
    http, raft, gossip = map(str, free_ports(3))
    ports = ("--http", http, "--raft", raft, "--gossip", gossip)
    started = subprocess.run(  # the agent holds the directory's lock until it exits
        [sys.executable, "-m", "cube", "agent", "--insecure", "--data-dir", directory, *ports],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        cwd=ROOT,
    )
    assert started.returncode == 1
    assert "node.json in the data directory is damaged" in started.stderr
    restore()
    assert set(restored_state(directory)[1].job_names) == {"shop"}


def test_restore_suggests_agent_install_when_the_node_can_run_as_a_service(tmp_path: Path) -> None:
    assert start_command("/var/lib/cube", " --raft 1", tmp_path) == "cube agent install --raft 1"
    manual = "cube agent --data-dir "
    assert start_command("/var/lib/cube", "", tmp_path / "none") == f"{manual}/var/lib/cube"
    assert start_command("/srv", "", tmp_path) == f"{manual}/srv"
    assert start_command("/var/lib/cube", " --insecure", tmp_path).startswith(manual)


def test_restored_cluster_marks_its_volumes_as_lost(tmp_path: Path) -> None:
    world = a_world()
    mounts = [{"type": "volume", "source": "data", "target": "/data"}]
    db: dict[str, object] = {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts}
    world.running(job_spec("wiki", db=db), "n2")
    file = save(tmp_path / "s", world.state)
    keys, directory = keys_file(tmp_path / "k"), tmp_path / "data"
    done = cube_alone(
        "cluster", "restore", file, "--data-dir", directory, "--keys", keys, "--insecure"
    )
    assert "cube volume recover" in done.err
    _, after = restored_state(directory)
    assert [(one.name, one.lost_with) for one in all_volumes(after)] == [("data", "n2")]


def with_forged_token(world: World) -> ClusterState:
    world.do(c.CreateToken("0000000f", b"h" * 32, TokenRole.OPERATOR))
    return msgspec.structs.replace(world.state, term=world.state.term + 1)


def test_restore_from_directory_skips_forged_backups_even_with_yes_flag(tmp_path: Path) -> None:
    world, backups, former_key = a_world(), tmp_path / "b", b"f" * 32
    backups.mkdir()
    save(backups / "cube-9-replayed.snapshot", world.state)
    world.do(c.SubmitJob(job_spec("newest"), JobId("newest")))
    save(backups / "cube-1-genuine.snapshot", world.state)
    forged = with_forged_token(world)
    save(backups / "cube-2-unsigned.snapshot", forged, None)
    save(backups / "cube-3-former-key.snapshot", forged, former_key)
    os.mkfifo(backups / "cube-4-pipe.snapshot")
    (backups / "cube-5-link.snapshot").symlink_to(save(tmp_path / "outside", forged))
    (backups / "cube-6-directory.snapshot").mkdir()
    os.truncate(save(backups / "cube-7-huge.snapshot", forged), 1 << 36)
    keys = keys_file(tmp_path / "k", msgspec.structs.replace(KEYS, other_cluster_key=former_key))
    done = cube_alone(
        "cluster", "restore", backups, "--keys", keys, "--data-dir", tmp_path / "data"
    )
    assert (done.code, done.err.count("skipped ")) == (0, 6), done.err
    assert "are valid again" in done.err
    state = restored_state(tmp_path / "data")[1]
    assert ("newest" in state.job_names, state.trust.tokens) == (True, {})


def test_unsigned_snapshot_is_never_restored(tmp_path: Path) -> None:
    file, directory = save(tmp_path / "s", a_world().state, None), tmp_path / "data"
    keys = keys_file(tmp_path / "k")
    command = ("cluster", "restore", file, "--keys", keys, "--data-dir", directory)
    refused = cube_alone(*command)
    assert (refused.code, "is not signed" in refused.err, directory.exists()) == (1, True, False)


@pytest.mark.parametrize("source", ["cube-2027-n1.snapshot", "."])
def test_backup_from_before_the_oldest_level_is_refused(tmp_path: Path, source: str) -> None:
    save(tmp_path / "cube-2027-n1.snapshot", msgspec.structs.replace(a_world().state, level=6))
    keys, directory = keys_file(tmp_path / "k"), tmp_path / "data"
    done = cube_alone(
        "cluster", "restore", tmp_path / source, "--keys", keys, "--data-dir", directory
    )
    assert (done.code, "cube volume export" in done.err, directory.exists()) == (1, True, False)


def test_snapshot_with_wrong_signature_is_rejected_even_with_yes_flag(tmp_path: Path) -> None:
    file = save(tmp_path / "s", with_forged_token(a_world()), b"x" * 32)
    keys = keys_file(tmp_path / "k")
    for command in (("restore", "--data-dir", str(tmp_path / "data")), ("inspect",)):
        done = cube_alone("raft", "snapshot", *command, file, "--keys", keys)
        assert (done.code, "is not signed with these keys" in done.err) == (1, True)


def test_snapshot_signature_covers_every_header_field() -> None:
    header, _ = encoded(a_world().state, START_MS, "0.1.0", pause=lambda _: None)
    mac = signed(header, KEYS.cluster_key).mac
    for name in set(header.__struct_fields__) - {"mac"}:
        value = getattr(header, name)
        changed = msgspec.structs.replace(header, **{name: value + type(value)(1)})
        assert signed(changed, KEYS.cluster_key).mac != mac, name


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((), "specify either a backup or a repository"),
        (("file", "--repository", "s3:host/bucket"), "specify either a backup or a repository"),
        (("file", "--snapshot", "abc"), "require --repository"),
        (("--repository", "s3:host/bucket", "--keys", "keys.json"), "--keys cannot be used with"),
        (("--repository", "s3:host/bucket"), "the repository's password is required"),
        (("--repository", "s3:host/bucket", "--password-file", "none"), "cannot read none"),
        (("--repository", "rest:https://me:canary@host/"), "--credentials-file"),
    ],
)
def test_restore_rejects_an_unusable_source_before_it_writes(
    tmp_path: Path, arguments: tuple[str, ...], expected: str
) -> None:
    done = cube_alone("cluster", "restore", *arguments, "--data-dir", tmp_path / "data")
    assert (done.code, expected in done.err, "canary" in done.err) == (2, True, False), done.err
    assert not (tmp_path / "data").exists()
