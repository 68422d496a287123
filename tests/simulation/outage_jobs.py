"""Generate the job files of the outage scenario, each with its own way to survive a host or not."""

import random
from collections.abc import Sequence
from typing import Any

Tree = dict[str, Any]
HEAVY = ("2400MiB", "4800MiB")  # a host has room for three of the first, or for one of each
COMMON_IMAGE = "common"
PORTS = (8080, 8081)
KINDS = (
    "single", "replicas", "constrained", "heavy", "heavy", "port", "system", "at-most-one",
    "local-image", "volume", "standby", "max-loss", "max-loss",
)  # fmt: skip


def make(rng: random.Random, number: int, hosts: Sequence[str]) -> tuple[Tree, set[str] | None]:
    """Return a job, and the hosts that lack its image, or None if a registry has the image.

    The job and the image are named after its kind. It has a group `g`, and perhaps a dependent `h`.
    """
    kind = rng.choice(KINDS)
    name = f"{kind}-{number}"
    group = plain_group(name)
    job: Tree = {"name": name, "type": "service", "groups": {"g": group}}
    job["priority"] = rng.choice((20, 50, 50, 80))
    some = sorted(rng.sample(hosts, rng.randint(1, len(hosts))))
    some_hosts = {"attribute": "node.name", "operator": "in", "value": some}
    match kind:
        case "replicas":
            group["count"] = rng.randint(2, 3)
        case "constrained":
            group |= {"count": rng.randint(1, 2), "placement": {"constraints": [some_hosts]}}
        case "heavy":
            group |= {"count": rng.randint(1, 2), "resources": {"memory": rng.choice(HEAVY)}}
        case "port":
            group["ports"]["http"]["host"] = rng.choice(PORTS)
        case "system":
            job["type"] = "system"
            group["placement"] = {"constraints": [some_hosts]}
        case "at-most-one":
            group |= {"at_most_one": True, "lost_after": rng.choice((10, 30, 70))}
        case "local-image":
            group["docker"] = {"pull": rng.choice(("never", "missing"))}
        case "volume" | "standby" | "max-loss":
            group["mounts"] = [{"type": "volume", "source": f"{name}-data", "target": "/data"}]
            if rng.random() < 0.25:
                group["resources"] = {"memory": rng.choice(HEAVY)}
            elif rng.random() < 0.25:
                group["docker"] = {"pull": "never"}
                group["placement"] = {"affinities": [{**some_hosts, "weight": 100}]}
            job["volumes"] = {f"{name}-data": {"max_loss": "off" if kind == "volume" else 180}}
            job["failover"] = "manual" if kind == "standby" else "automatic"
        case _:
            pass
    if rng.random() < 0.3:
        group["checks"] = [{"type": "tcp"}]
    if kind != "system" and rng.random() < 0.25:
        job["groups"]["h"] = {**plain_group(), "depends_on": ["g"]}
    return job, set(hosts) - set(some) if "docker" in group else None


def plain_group(image: str = COMMON_IMAGE) -> Tree:
    return {"image": image, "ports": {"http": {"target": 80}}}
