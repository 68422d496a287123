import uuid

import celery
import psycopg2
import redis

app = celery.Celery(broker="amqp://broker", backend="redis://redis")
app.conf.broker_transport_options = {"confirm_publish": True}
cache = redis.Redis("redis", socket_timeout=3)
database = psycopg2.connect("host=db user=postgres password=secret dbname=app connect_timeout=3")
database.autocommit = True
rows = database.cursor()


def store():
    key = uuid.uuid4().hex
    assert app.send_task("tasks.add", (2, 3)).get(10) == 5
    app.send_task("tasks.add", (1, 1), queue=key)  # no worker reads this queue
    cache.set(key, 1)
    rows.execute(f"CREATE TABLE IF NOT EXISTS rows (key text); INSERT INTO rows VALUES ('{key}')")
    return key


def verify(keys):
    rows.execute("SELECT key FROM rows")
    assert set(keys) <= {key for (key,) in rows}
    assert all(cache.mget(keys))
    channel = app.connection().channel()
    assert all(channel.queue_declare(key, passive=True).message_count for key in keys)
