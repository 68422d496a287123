from kazoo.client import KazooClient

NAMES = ["zoo1", "zoo2", "zoo3"]


def connect(hosts):
    client = KazooClient(hosts)
    client.start(timeout=5)
    return client


def store():
    return connect(NAMES).create("/row", sequence=True).lstrip("/")


def verify(keys):
    for name in NAMES:
        assert set(keys) <= set(connect(name).get_children("/"))
