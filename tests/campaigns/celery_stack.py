"""A Celery stack whose data only Docker Compose's implicit rules keep. See scripts/campaigns/celery."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path

import docker

from tests.application.base_images import CELERY, POSTGRES, RABBITMQ, REDIS, import_image
from tests.e2e.harness import wait_for
from tests.faults.networked import Networked, networked

HOSTS = (1, 2)
TIMEOUT_S = 600
FILES = {
    "compose.yaml": f"""
name: queue
x-service: &service
  restart: always
  env_file: app.env
services:
  broker:
    <<: *service
    image: {RABBITMQ}
    volumes: [broker:/var/lib/rabbitmq, ./rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro]
    healthcheck: {{test: "bash -c '</dev/tcp/127.0.0.1/5672'", interval: 3s, retries: 100}}
  redis:
    <<: *service
    image: {REDIS}
    command: redis-server --appendonly yes --protected-mode no
  db:
    <<: *service
    image: {POSTGRES}
  worker:
    <<: *service
    image: {CELERY}
    working_dir: /app
    command: python3 -m celery -A tasks worker --pool solo
    volumes: [./tasks.py:/app/tasks.py:ro]
    depends_on: {{broker: {{condition: service_healthy}}}}
volumes: {{broker: }}
""",
    "app.env": "POSTGRES_USER=postgres\nPOSTGRES_DB=queue\nPOSTGRES_PASSWORD=secret\n",
    "rabbitmq.conf": "loopback_users = none\n",
    "tasks.py": """
from celery import Celery

app = Celery(broker="amqp://broker", backend="redis://redis")

@app.task
def add(a, b):
    return a + b
""",
}
# No worker reads the queue `parked`, so its messages stay.
CLIENT = """
import redis, tasks
tasks.app.conf.broker_transport_options = {"confirm_publish": True}
keys, channel = redis.Redis("redis"), tasks.app.connection().channel()
parked = channel.queue_declare("parked", durable=True, auto_delete=False)
"""
STORE = """
tasks.app.send_task("tasks.add", (1, 1), queue="parked")
keys.set(f"key{parked.message_count}", 1)
"""
COUNT = """
assert tasks.app.send_task("tasks.add", (2, 3)).get(20) == 5
print(len(keys.keys("key*")), parked.message_count)
"""


def run() -> None:
    with networked(len(HOSTS)) as cluster:
        project = cluster.directory / "queue"
        project.mkdir()
        prepare(cluster, project)
        deploy(cluster, project)
        wait_for("the stack works", lambda: count(cluster), TIMEOUT_S)
        for number, step in enumerate((crash, redeploy, reboot), 1):
            query(cluster, "INSERT INTO items VALUES (1)")
            cluster.cube("exec", "queue/worker", "--", "python3", "-c", CLIENT + STORE)
            started_at = time.monotonic()
            step(cluster, project)
            found = wait_for("the stack works", lambda: count(cluster), TIMEOUT_S)
            elapsed_s = time.monotonic() - started_at
            print(f"{step.__name__}: {found} of {number} each ({elapsed_s:.0f} s)", flush=True)
            assert set(found.values()) == {number}
        cluster.check_logs()


def prepare(cluster: Networked, project: Path) -> None:
    for name, text in FILES.items():
        (project / name).write_text(text)
    for host in HOSTS:
        for image in (CELERY, POSTGRES, RABBITMQ, REDIS):
            import_image(cluster.network.engine(host), image)


def deploy(cluster: Networked, project: Path) -> None:
    cluster.cube("run", str(project / "compose.yaml"), timeout_s=TIMEOUT_S)


def query(cluster: Networked, statement: str) -> str:
    psql = ("psql", "-qAt", "-U", "postgres", "-c", "CREATE TABLE IF NOT EXISTS items (id int)")
    return cluster.cube("exec", "queue/db", "--", *psql, "-c", statement)


def count(cluster: Networked) -> dict[str, int]:
    """Return how much the stack holds, or nothing if a part of it does not work yet."""
    try:
        rows = query(cluster, "SELECT count(*) FROM items")
        others = cluster.cube("exec", "queue/worker", "--", "python3", "-c", CLIENT + COUNT)
    except AssertionError:
        return {}
    return dict(zip(("rows", "keys", "messages"), map(int, (rows + others).split()), strict=True))


def crash(cluster: Networked, project: Path) -> None:
    for host in HOSTS:
        with contextlib.closing(docker.APIClient(base_url=cluster.network.engine(host))) as client:
            for one in client.containers(filters={"label": "cube.task"}):
                # `docker kill` would count as an interruption, not as a crash.
                os.kill(client.inspect_container(one["Id"])["State"]["Pid"], signal.SIGKILL)


def redeploy(cluster: Networked, project: Path) -> None:
    (project / "app.env").write_text(FILES["app.env"] + "REVISION=2\n")
    deploy(cluster, project)


def reboot(cluster: Networked, project: Path) -> None:
    cluster.stop()
    for agent in cluster.agents:
        cluster.network.crash(agent.number)
        cluster.network.start_engine(agent.number)
        cluster.start(agent)
