"""Tests that an application moves from Docker Compose to three hosts, and survives their loss.

The compose file and the commands come from docs/getting-started/three-hosts.md. Add `-n0 -s` to see
the timeline of each power cut. To record the README's picture of a failover, run:

    CUBE_TEST_RECORDING=docs/pictures/failover.svg scripts/test tests/application/test_readme_story.py

A power cut unplugs the host, discards the writes that have not reached its disk, and kills all its
processes. Uploads that it destroys in this way are only reported.
"""

import datetime
import itertools
import json
import os
import re
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.application.base_images import POSTGRES
from tests.application.recording import Timeline
from tests.application.story import (
    COMPOSE,
    SITE,
    STEPS,
    WAIT_S,
    Reader,
    keep_own_proxy,
    load_public_images,
    new_reader,
)
from tests.application.writer import SYNCED, Writer
from tests.e2e.harness import wait_for
from tests.faults.networks import CLIENTS
from tests.faults.traffic.visitor import Visitor
from tests.support.hosts.rented_hosts import PROGRAMS
from tests.support.hosts.systemd_host import SystemdHost
from tests.support.jargon import jargon_in
from tests.support.servers.s3 import SECRET_KEY

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.docker,
    pytest.mark.needs(*PROGRAMS, "named", "pebble", "restic"),
    pytest.mark.timeout(2700),
    pytest.mark.skipif(not COMPOSE, reason="needs scripts/tools/conda-programs"),
]

BACK_WITHIN_S = 60.0
PLAN, TASKS = "cube plan lose", "cube ps notes"
SALVAGE = "cube volume salvage notes"
LINES = list(STEPS)
MOVE = LINES[: LINES.index(SALVAGE)]
*BACK_UP, REBUILD = LINES[LINES.index(SALVAGE) + 1 :]
RECORDING = os.environ.get("CUBE_TEST_RECORDING")


def test_application_moves_to_three_hosts_and_survives_the_loss_of_each_and_then_of_all(
    tmp_path: Path,
) -> None:
    with new_reader(tmp_path, hosts=7) as reader:
        ledger = fill_under_compose(reader)
        reader.seen.clear()
        move_to_cluster(reader, ledger)
        failovers = []
        destroyed: set[str] = set()
        for number, host in enumerate(reader.bed.hosts[:3], 1):
            timeline = Timeline()
            timeline.add_command(TASKS, tasks := reader.follow(STEPS[TASKS]))
            cut_power(reader, number, ledger, timeline)
            print(timeline)
            if re.search(rf"(?m)^notes\.db\.0 +{host.name} +running", tasks):
                failovers.append(timeline)
            on_old_disk = intact_files(host)
            restore_power(reader, number, ledger)
            missing = ledger - destroyed - stored_files(reader)
            if re.search(rf"(?m)^notes\.web\.0 +{host.name} +running", tasks):
                reader.follow(STEPS[SALVAGE])
                destroyed |= {key for key in missing - on_old_disk if not key.startswith(SYNCED)}
                print(f"{len(missing)} uploads were missing, {len(missing & destroyed)} destroyed")
            assert ledger - destroyed <= stored_files(reader)
        assert ledger <= stored_notes(reader)

        turn_on_backups(reader)
        assert not jargon_in(*reader.seen, *(text for _, text in reader.phone.messages))
        rehearse(reader, ledger)
        rows = ledger | lose_all_hosts(reader)
        rebuild(reader, rows, files=ledger - destroyed)
    assert failovers
    if RECORDING:
        failovers[0].save_svg(Path(RECORDING))


def test_application_keeps_its_own_proxy_and_its_visitors_come_back(tmp_path: Path) -> None:
    with new_reader(tmp_path, hosts=3) as reader:
        keep_own_proxy(reader)
        ledger = fill_under_compose(reader)
        for line in MOVE:
            reader.follow(STEPS[line])
            if line.startswith("cube host add"):
                load_public_images(reader.bed.hosts[:3], [POSTGRES])  # and no Caddy
        wait_for_records(reader)
        assert stored_notes(reader) == ledger
        assert "cube-ingress" not in reader.run("cube ps")
        for address in map(reader.bed.network.address, (1, 2, 3)):
            with reader.bed.network.dial(address, 80, WAIT_S) as plain:
                plain.sendall(b"GET /.well-known/acme-challenge/x HTTP/1.0\r\n\r\n")
                assert plain.makefile().read().endswith(f"challenge from {CLIENTS}")

        refuse_redirect_loop(reader)
        number = number_of_host(reader, "notes.web.0")
        cut_power(reader, number, ledger, timeline := Timeline())
        print(timeline)
        restore_power(reader, number, ledger)
        cut_power_without_dns(reader, number_of_host(reader, "notes.proxy.0"), ledger)


def refuse_redirect_loop(reader: Reader) -> None:
    """Check that a deploy fails, and is rolled back, if nginx redirects HTTPS to itself."""
    site = reader.project / "proxy/site.conf"
    site.write_text(site.read_text().replace("proxy_pass http://web:8000", "return 301 /"))
    done = reader.bed.laptop.shell("cube run --build compose.yaml", reader.project)
    assert done.returncode, done.stdout
    assert "redirects its site to itself" in done.stdout
    wait_for("the site answers", reader.visitor().try_get, WAIT_S)
    reader.follow(STEPS[PLAN])


def wait_for_records(reader: Reader) -> None:
    """Wait until the name leads to the three hosts, and to nothing else."""
    hosts = [reader.bed.network.address(number) for number in (1, 2, 3)]
    wait_for(
        "the name leads to the hosts", lambda: reader.name_server.lookup(SITE) == hosts, WAIT_S
    )


def number_of_host(reader: Reader, task: str) -> int:
    """Return the number of the host that runs a task."""
    [number] = re.findall(rf"(?m)^{re.escape(task)} +h(\d) +running", reader.run(TASKS))
    return int(number)


def cut_power_without_dns(reader: Reader, number: int, ledger: set[str]) -> None:
    """Cut a host's power while the provider rejects Cube's key, and check what Cube claims."""
    network, host, phone = reader.bed.network, reader.bed.hosts[number - 1], reader.phone
    address = network.address(number)
    wait_for_records(reader)
    reader.run("sed s/key_name=cube/key_name=reader/ ../dns.txt | cube secret set dns/credentials")
    other = min(set(reader.name_server.lookup(SITE)) - {address})
    earlier, cut_at = len(phone.messages), time.monotonic()
    network.set_plugged(number, False)
    host.power_off()

    def notified() -> str:
        return "\n".join(itertools.chain.from_iterable(phone.messages[earlier:]))

    def is_up() -> bool:
        return re.search(r"(?m)^notes +\S*up", reader.run("cube status")) is not None

    with Writer(reader.visitor(other), ledger).writing() as lucky:
        wait_for("a visitor on another host writes", lambda: lucky.is_steady(cut_at), WAIT_S)
    wait_for("a notification names the record", lambda: address in notified(), WAIT_S)
    wait_for(
        "the provider's failure is reported", lambda: "cannot be updated" in notified(), WAIT_S
    )
    assert address in reader.name_server.lookup(SITE)
    assert not is_up()
    assert "resolved" not in notified(), notified()

    with ThreadPoolExecutor(1) as pool:  # the record may be gone before the command returns
        last = pool.submit(last_visitor_sent_to, reader, address)
        reader.run("cube secret set dns/credentials ../dns.txt")
    misled = last.result()
    wait_for("the project is up", is_up, WAIT_S)
    assert misled.try_get()
    assert ledger <= stored_notes(reader)
    print(notified())


def fill_under_compose(reader: Reader) -> set[str]:
    """Start the application with Docker Compose, write some notes, and return them."""
    keys = {f"old-{number}" for number in range(20)}
    urls = " ".join(f"localhost:8000/{key}" for key in keys)
    reader.run("docker compose up --build --wait")
    reader.run("docker compose exec -T db psql -U notes -c 'create table notes (key text)'")
    reader.run(f"docker compose exec -T web curl -fsS --retry 5 --retry-connrefused -X POST {urls}")
    return keys


def move_to_cluster(reader: Reader, ledger: set[str]) -> None:
    for line in MOVE:
        reader.follow(STEPS[line])
        if line.startswith("cube host add"):
            load_public_images(reader.bed.hosts[:3])
    wait_for("the site has a trusted certificate", lambda: reader.visitor().try_get(), WAIT_S)
    assert stored_notes(reader) == stored_files(reader) == ledger
    assert re.search(r"(?m)^notes +\S*up", reader.run("cube status"))


def install_docker(hosts: Sequence[SystemdHost]) -> None:
    """Install Docker before a rebuild, which needs public images that no host can pull here."""
    for host in hosts:
        host.run("apt-get", "update")
        host.run("apt-get", "install", "-y", "--no-install-recommends", "docker.io")
        host.run("systemctl", "start", "docker")
    load_public_images(hosts)


def stored_notes(reader: Reader) -> set[str]:
    answer = wait_for("the site answers", reader.visitor().try_get)
    assert answer is not None
    return set(answer.body.split())


def stored_files(reader: Reader) -> set[str]:
    """Return the uploads that are not empty."""
    listed = reader.run("cube exec notes.web.1 -- ls -l /uploads")
    return set(re.findall(r"(?m)^-\S+ +\d+ +\S+ +\S+ +[1-9].* (\S+)\s*$", listed))


def intact_files(host: SystemdHost) -> set[str]:
    """Return the uploads that are whole on the disk of a host that is off."""
    paths = host.engine_data.glob("volumes/notes_uploads*/_data/*")
    return {path.name for path in paths if path.is_file() and path.read_text() == "attachment"}


def cut_power(reader: Reader, number: int, ledger: set[str], timeline: Timeline) -> None:
    """Cut a host's power while a visitor writes, and check what the page promises."""
    network, host = reader.bed.network, reader.bed.hosts[number - 1]
    address, phone = network.address(number), reader.phone

    def other_addresses() -> list[str]:
        listed = reader.name_server.lookup(SITE)
        return [one for one in listed if one != address] if address in listed else []

    def is_announced() -> bool:
        return any(f"{host.name} is down" in text for _, text in phone.messages[earlier:])

    [other, *_] = wait_for(f"the name leads to {host.name} and others", other_addresses, WAIT_S)
    with Writer(reader.visitor(other), ledger).writing() as lucky:
        wait_for("the visitor writes", lucky.is_steady)
        earlier, cut_at = len(phone.messages), time.monotonic()
        network.set_plugged(number, False)
        host.power_off()
        timeline.add_event(0, f"{host.name} loses power")

        misled = last_visitor_sent_to(reader, address)
        timeline.add_event(time.monotonic() - cut_at, f"{SITE} no longer leads to {host.name}")
        with Writer(misled, ledger).writing() as unlucky:
            assert f"! {host.name} is " in reader.run("cube status")
            wait_for(
                f"both visitors write again, {BACK_WITHIN_S:g} s after the cut",
                lambda: lucky.is_steady(cut_at) and unlucky.is_steady(cut_at),
                cut_at + BACK_WITHIN_S - time.monotonic(),
            )
    for writer, who in ((lucky, "on another host"), (unlucky, f"who had cached {host.name}")):
        timeline.add_event(writer.back_at(cut_at) - cut_at, f"a visitor {who} writes again")

    wait_for(f"a notification says that {host.name} is down", is_announced)
    for at, (title, _) in zip(phone.times[earlier:], phone.messages[earlier:], strict=False):
        timeline.add_event(at - cut_at, f"notification: {title}")
    assert ledger <= stored_notes(reader)
    summary = f"all {len(ledger)} confirmed writes are in the database"
    timeline.add_event(time.monotonic() - cut_at, summary)
    timeline.add_command(TASKS, reader.follow(STEPS[TASKS]))


def restore_power(reader: Reader, number: int, ledger: set[str]) -> None:
    """Turn a host on, and wait until the application would survive the loss of any host again."""
    host = reader.bed.hosts[number - 1]
    # The host may bring an old database back, which must not accept these writes.
    with Writer(reader.visitor(), ledger).writing():
        host.power_on()
        reader.bed.network.set_plugged(number, True)
        # The forecast leaves out hosts that are not ready.
        wait_for(f"{host.name} is back", lambda: host.name in reader.follow(STEPS[PLAN]), WAIT_S)


def last_visitor_sent_to(reader: Reader, address: str) -> Visitor:
    """Wait until the name no longer leads to `address`, and return the last visitor who got it.

    This is the worst case, because that visitor keeps the address for a whole TTL.
    """
    misled = []

    def is_removed() -> bool:
        visitor = reader.visitor(address)
        if is_listed := address in visitor.addresses():
            misled.append(visitor)
        return not is_listed

    wait_for(f"the name no longer leads to {address}", is_removed, BACK_WITHIN_S)
    return misled[-1]


def password_of(reader: Reader) -> str:
    return (reader.bed.laptop.home / "password.txt").read_text()


def last_upload(reader: Reader, tag_prefix: str) -> float:
    """Return the time of the newest snapshot with such a tag, according to restic, or 0."""
    with reader.bed.network.outside():
        listed = reader.bucket.restic(
            "snapshots", "--json", "--no-lock", password=password_of(reader)
        )
    times = (
        # The tag of a piece of WAL ends with the time up to which it has all commits.
        int(tag.rpartition(":")[2]) / 1000
        if tag_prefix == "wal-piece:"
        else datetime.datetime.fromisoformat(snapshot["time"]).timestamp()
        for snapshot in json.loads(listed)
        for tag in snapshot["tags"]
        if tag.startswith(tag_prefix)
    )
    return max(times, default=0)


def turn_on_backups(reader: Reader) -> None:
    printed = "".join(reader.follow(STEPS[line]) for line in BACK_UP)
    [password] = re.findall(r"(?m)^ +([0-9a-f]{40})$", printed)
    (reader.bed.laptop.home / "password.txt").write_text(password)
    wait_for("the state is saved", lambda: last_upload(reader, "cluster-state:"), WAIT_S)
    wait_for("the images are saved", lambda: last_upload(reader, "cluster-images:"), WAIT_S)


def rehearse(reader: Reader, ledger: set[str]) -> None:
    """Rebuild the running cluster on one spare host, and check that the original is unaffected."""
    laptop = reader.bed.laptop
    spare = reader.bed.hosts[6]
    address = reader.bed.network.address(7)
    command = ["host", "rebuild", "--repository", reader.bucket.address()]
    command += ["--credentials-file", "credentials.env", f"ubuntu@{address}"]
    assert "password is wrong" in laptop.cube(*command, "--drill", code=1, RESTIC_PASSWORD="guess")
    command += ["--password-file", "password.txt"]
    in_use = f"root@{reader.bed.network.address(1)}"
    assert "already a node" in laptop.cube(*command, in_use, "--drill", code=5)
    assert not any(spare.path(path).exists() for path in ("/usr/local/bin/cube", "/usr/bin/docker"))

    install_docker([spare])
    [copy] = re.findall(r"--context (\S+)", laptop.cube(*command, "--drill"))
    query = ("exec", "notes/db", "--", "psql", "-U", "notes", "-Atc", "select key from notes")
    assert ledger <= set(laptop.cube("--context", copy, *query).split())
    assert "original cluster still responds" in laptop.cube(*command, "--yes", code=5)
    assert re.search(
        r"network_outbound +off", laptop.cube("--context", copy, "cluster", "settings")
    )
    assert sorted(reader.run("cube node ls -o name").split()) == ["h1", "h2", "h3"]
    assert address not in reader.name_server.lookup(SITE)
    logged = laptop.ssh_log.read_text() + spare.run("journalctl").stdout
    assert password_of(reader) not in logged
    assert SECRET_KEY not in logged
    spare.power_off()


def lose_all_hosts(reader: Reader) -> set[str]:
    """Write notes that only the archived WAL holds, cut all power, and return those notes."""
    notes: set[str] = set()
    with Writer(reader.visitor(), notes).writing() as writer:
        wait_for("the visitor writes", writer.is_steady)
    written_at = time.time()
    install_docker(reader.bed.hosts[3:6])
    with Writer(reader.visitor(), set()).writing():
        wait_for(
            "the WAL is archived", lambda: last_upload(reader, "wal-piece:") > written_at, WAIT_S
        )
    for number, host in enumerate(reader.bed.hosts[:3], 1):
        reader.bed.network.set_plugged(number, False)
        host.power_off()
    return notes


def rebuild(reader: Reader, rows: set[str], files: set[str]) -> None:
    """Run the page's one command, and check that the new cluster has replaced the old one."""
    began_at = time.time()
    printed = reader.follow(STEPS[REBUILD])
    assert printed.count("[y/N]") == 1
    assert re.search(r"notes \(.*notes_uploads\): as of .* before that", printed), printed
    print(f"the rebuild took {time.time() - began_at:.0f} s")
    new_addresses = set(map(reader.bed.network.address, (4, 5, 6)))
    assert set(reader.name_server.lookup(SITE)) <= new_addresses
    assert rows <= stored_notes(reader)
    assert files <= stored_files(reader)
    assert sorted(reader.run("cube node ls -o name").split()) == ["h4", "h5", "h6"]
    reader.follow(STEPS[PLAN])
    wait_for("WAL is archived again", lambda: last_upload(reader, "wal-piece:") > began_at, WAIT_S)
