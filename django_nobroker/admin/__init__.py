"""The pages of the admin. They show what is in the tables, and change jobs through `transitions`.

Nothing that comes out of a row is trusted: all of it is escaped, and what looks like a secret is
masked. `JobsAboutIt` is for the project's own admin.

Each page has a module: `dead_letters`, `jobs`, `job_page`, `groups` (jobs by error), `queues`,
`schedules`, `workers`, `action_log`. The two job changelists share `lists`, `change_list`,
`filters` and `searching`. `operations` defines the changes to jobs: `actions` applies them in bulk,
`job_actions` to one job, and `journal` logs them. `figures`, `cells`, `texts` and `reasons` format
values for display; `masked` hides secrets.

The templates extend `admin/base_site.html` and `admin/change_list.html`, and use nothing else of
Django's: a theme may replace all the rest.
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
