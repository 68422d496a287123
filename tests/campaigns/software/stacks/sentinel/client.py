import time
import uuid

import redis

# Redis refuses a new failover until twice the failover-timeout has passed.
BETWEEN_FAILOVERS_S = 30
sentinel = redis.Redis("sentinel", 26379, socket_timeout=3)


def master():
    return redis.Redis(*sentinel.sentinel_get_master_addr_by_name("main"), socket_timeout=3)


def store():
    key = uuid.uuid4().hex
    _, copies = master().pipeline(transaction=False).set(key, 1).wait(2, 1000).execute()
    assert copies
    return key


def verify(keys):
    assert all(master().mget(keys))
    assert master().info("replication")["connected_slaves"] == 2
    seen = sentinel.sentinel_master("main")
    assert (seen["num-slaves"], seen["num-other-sentinels"]) == (2, 2), seen


def use():
    """Fail over, and back to the first master, which Sentinel may know under two addresses."""
    sentinel.execute_command("SENTINEL FAILOVER main")
    redis.Redis("redis-master").config_set("replica-priority", 1)
    time.sleep(BETWEEN_FAILOVERS_S)
    sentinel.execute_command("SENTINEL FAILOVER main")
    time.sleep(BETWEEN_FAILOVERS_S / 2)
    for _ in range(30):
        store()
        time.sleep(0.5)
