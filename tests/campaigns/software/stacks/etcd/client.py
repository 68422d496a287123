import json
import random
import uuid
from urllib.request import urlopen

NAMES = ["etcd1", "etcd2", "etcd3"]


def request(name, method, key):
    body = json.dumps({"key": key}).encode()
    with urlopen(f"http://{name}:2379/v3/kv/{method}", body, timeout=3) as response:
        return json.load(response)


def store():
    key = uuid.uuid4().hex  # which is also valid Base64
    request(random.choice(NAMES), "put", key)
    return key


def verify(keys):
    assert all(request(name, "range", key)["kvs"] for name in NAMES for key in keys)
