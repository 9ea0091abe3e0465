"""The admin pages. They read the tables directly, and change jobs through `transitions`.

Nothing from a row is trusted: everything is escaped, and secrets are masked by `output.texts`.

Each page has a module here. `changelist` has the parts of the job lists, `detail` those of a job's
page, and `display` shared HTML. `operations` defines the changes to jobs, and `activity` logs them.
`routing` serves the pages for each job database, and `databases` names that of the current request.
`navigation` is the bar of counts above every page, and `numbers` makes each count that is a link.

Every process imports the ModelAdmin classes at start, so they import a page in the view that serves
it, as Django's `get_changelist()` does. `tests.admin.test_start` lists what must stay out.

The templates depend only on `admin/base_site.html` and `admin/change_list.html`, so a theme may
replace any other template.
"""

from .batches import BatchAdmin
from .dead_letters import DeadLetterAdmin
from .jobs import JobAdmin
from .keys import KeyAdmin
from .overview_entry import OverviewAdmin
from .queues import QueueControlAdmin
from .schedules import ScheduleAdmin
from .subjects import RelatedJobsMixin
from .workers import WorkerAdmin

__all__ = [
    "BatchAdmin",
    "DeadLetterAdmin",
    "JobAdmin",
    "KeyAdmin",
    "OverviewAdmin",
    "QueueControlAdmin",
    "RelatedJobsMixin",
    "ScheduleAdmin",
    "WorkerAdmin",
]
