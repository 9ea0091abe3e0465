"""Write the newest version of each development dependency to constraints.txt."""

import re
import subprocess
from pathlib import Path

from packaging.version import Version

ROOT = Path(__file__).resolve().parent.parent
GROUPS = ("browser", "docs", "lint", "packages", "tests", "tools")
HEADER = """\
# The newest versions that the demo, the tests and tox may install. Renew with `tox -e constraints`.
# They are upper bounds, so that an older Python or a mirror that lags can use an earlier version.
"""

command = ["uv", "pip", "compile", "--universal", "--python-version=3.11", "--refresh"]
command += ["--all-extras", "pyproject.toml", "testproject/requirements.txt"]
command += [f"--group={group}" for group in GROUPS]
resolved = subprocess.check_output(command, cwd=ROOT, text=True)

# A package is listed several times if its version depends on Python's. The highest one is kept.
pins = re.findall(r"^([\w.-]+)==(\S+)", resolved, re.MULTILINE)
newest = dict(sorted((name, Version(version)) for name, version in pins))
lines = [f"{name}<={version}\n" for name, version in newest.items()]
(ROOT / "constraints.txt").write_text(HEADER + "".join(lines), encoding="utf-8")
