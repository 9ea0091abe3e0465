"""Run the small shop's demonstration in an environment of its own; on SQLite by default.

`python demo.py assistant` serves the shop's assistant instead.
"""

import os
import sys

import bootstrap

# The driver of the database that testproject/settings.py will take.
drivers = {os.environ.get("NOBROKER_DEMO_DATABASE")} & {"postgresql", "mysql"}
arguments = sys.argv[1:]
command = arguments.pop(0) if arguments[:1] == ["assistant"] else "demo"
bootstrap.enter(command, extras=drivers)
bootstrap.execute([sys.executable, bootstrap.ROOT / "testproject/manage.py", command, *arguments])
