import os

import memcache

client = memcache.Client([os.environ["ORDINARY_MEMCACHED"]], socket_timeout=600)


def cache_client(run):
    return client.get(run.key).decode()
