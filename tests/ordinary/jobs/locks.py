import os

import redis

client = redis.Redis(
    unix_socket_path=os.environ["ORDINARY_REDIS"], socket_timeout=600, decode_responses=True
)


def redis_lock(run):
    with client.lock(f"lock:{run.key}", timeout=3600):
        run.mark("held")
        _, reply = client.blpop(f"reply:{run.key}")
    return reply
