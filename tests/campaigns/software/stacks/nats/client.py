import json
import random
import socket
import uuid


def request(subject, body):
    with socket.create_connection((f"nats{random.randint(1, 3)}", 4222), timeout=3) as server:
        inbox, data = uuid.uuid4().hex, json.dumps(body)
        lines = ["CONNECT {}", f"SUB {inbox} 1", f"PUB {subject} {inbox} {len(data)}", data, ""]
        server.sendall("\r\n".join(lines).encode())
        replies = server.makefile()
        next(line for line in replies if line.startswith("MSG"))
        reply = json.loads(next(replies))
    assert "error" not in reply, reply
    return reply


def store():
    try:
        key = uuid.uuid4().hex
        request(f"rows.{key}", {})
    except OSError:
        stream = {"name": "rows", "subjects": ["rows.*"], "num_replicas": 3}
        request("$JS.API.STREAM.CREATE.rows", stream)
        raise
    return key


def verify(keys):
    stream = request("$JS.API.STREAM.INFO.rows", {"subjects_filter": "rows.*"})
    assert {f"rows.{key}" for key in keys} <= set(stream["state"]["subjects"])
    assert [one["current"] for one in stream["cluster"]["replicas"]] == [True, True], stream
