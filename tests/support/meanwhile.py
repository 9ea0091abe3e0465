"""Changes rows at the moment between a transition's reads and its writes."""

from contextlib import contextmanager

from django.db import connection


@contextmanager
def before_first_write(change):
    """Call `change` before the block's first statement that isn't a SELECT, such as a savepoint."""
    pending = [change]

    def wrapper(execute, sql, *args):
        if pending and not sql.lstrip("( \n").startswith("SELECT"):
            pending.pop()()
        return execute(sql, *args)

    with connection.execute_wrapper(wrapper):
        yield
    assert not pending, "The block did not try to write."
