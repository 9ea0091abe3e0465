import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache, partial

from tests.ordinary.run import convert

threads = ThreadPoolExecutor(2)


def module_thread_pool(run):
    return threads.submit(convert, run).result()


def own_thread_pool(run):
    def upload(number):
        with run.part():
            time.sleep(0.005)
        return number

    with ThreadPoolExecutor(2) as pool:
        for _ in run.rounds():
            total = sum(pool.map(upload, range(10)))
    return f"uploaded {total}"


@cache
def processes(method):
    """Created on first use: with --preload, all workers would share the pipes of an earlier one."""
    return ProcessPoolExecutor(2, multiprocessing.get_context(method))


def module_process_pool(method, run):
    return processes(method).submit(convert, run).result()


def own_process_pool(method, run):
    with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
        return pool.submit(convert, run).result()


module_pool_fork = partial(module_process_pool, "fork")
module_pool_forkserver = partial(module_process_pool, "forkserver")
module_pool_spawn = partial(module_process_pool, "spawn")
own_pool_fork = partial(own_process_pool, "fork")
own_pool_forkserver = partial(own_process_pool, "forkserver")
own_pool_spawn = partial(own_process_pool, "spawn")
