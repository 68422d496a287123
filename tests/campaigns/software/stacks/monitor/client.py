import json
import re
import time
from collections import Counter
from urllib.request import urlopen

SCRAPE_INTERVAL_S = 10


def query(path):
    with urlopen(f"http://prometheus:9090/api/v1/{path}", timeout=3) as response:
        return json.load(response)["data"]


def node_name():
    with urlopen("http://haproxy/metrics", timeout=3) as response:
        return re.search('nodename="(.*?)"', response.read().decode())[1]


def store():
    """Return a time for which Prometheus has samples."""
    at = int(time.time()) - SCRAPE_INTERVAL_S
    assert query(f"query?query=node_uname_info&time={at}")["result"]
    node_name()
    return at


def verify(keys):
    assert all(query(f"query?query=node_uname_info&time={at}")["result"] for at in keys)
    targets = query("targets")["activeTargets"]
    found = Counter((one["labels"]["job"], one["health"]) for one in targets)
    assert found == {("compose-style", "up"): 3}, found
    assert len({node_name() for _ in range(10)}) == 1
