import uuid

import redis

NAMES = [f"redis{number}" for number in range(1, 7)]


def connect():
    nodes = [redis.cluster.ClusterNode(name, 6379) for name in NAMES]
    return redis.RedisCluster(startup_nodes=nodes, socket_timeout=3)


def store():
    key, cluster = uuid.uuid4().hex, connect()
    primary = cluster.get_node_from_key(key).redis_connection
    assert primary.pipeline(transaction=False).set(key, 1).wait(1, 2000).execute() == [True, 1]
    return key


def verify(keys):
    assert all(map(connect().get, keys))
    for name in NAMES:
        members = redis.Redis(name, socket_timeout=3).execute_command("CLUSTER NODES")
        healthy = [
            one for one in members.values() if one["connected"] and "fail" not in one["flags"]
        ]
        assert len(healthy) == len(members) == len(NAMES), members
