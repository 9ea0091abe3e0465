"""The admin pages. They read the tables directly, and change jobs through `transitions`.

Nothing from a row is trusted: everything is escaped, and secrets are masked by `texts`.

Each page has a module here. `changelist` has the parts of the job lists, `detail` those of a job's
page, and `display` shared HTML. `operations` defines the changes to jobs, and `journal` logs them.

The templates depend only on `admin/base_site.html` and `admin/change_list.html`, so a theme may
replace any other template.
"""

from .dead_letters import DeadLetterPages
from .jobs import JobPages
from .queues import QueueControlPages
from .schedules import SchedulePages
from .subjects import JobsAboutIt
from .workers import WorkerPages

__all__ = [
    "DeadLetterPages",
    "JobPages",
    "JobsAboutIt",
    "QueueControlPages",
    "SchedulePages",
    "WorkerPages",
]
