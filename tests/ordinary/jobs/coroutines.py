import asyncio
import os

from asgiref.sync import async_to_sync


async def async_job(run):
    with run.part(), run.draft():
        host, port = os.environ["ORDINARY_MEMCACHED"].split(":")
        reader, writer = await asyncio.open_connection(host, port)
        try:
            writer.write(f"get {run.key}\r\n".encode())
            reply = await reader.readuntil(b"END\r\n")
        finally:
            writer.close()
            await writer.wait_closed()
    return reply.decode().splitlines()[1]


def under_async_to_sync(run):
    return async_to_sync(async_job)(run)
