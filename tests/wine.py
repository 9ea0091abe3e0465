"""Run the README's commands with Python for Windows, under Wine: `python3 tests/wine.py`.

They install the package, run the demo, and run the portable tests, which include the quickstart.
Arguments are passed to runtests.py. Everything happens in a temporary copy of the checkout.

It needs wine, and micromamba to get Python from conda-forge, and is skipped without either. The
last line says `N passed, N failed, N skipped`.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# Later versions call Windows functions that Wine 8 lacks.
PYTHON = "3.11"
# Seconds after which a command is taken to hang.
DEADLINE = 1800
COUNTS = re.compile(r"(\d+) passed, (\d+) failed, (\d+) skipped")


class Windows:
    """A Wine prefix with Python, wheels and a copy of the checkout, all in one folder."""

    def __init__(self, folder):
        self.folder = folder
        self.python = folder / "python" / "python.exe"
        self.checkout = folder / "checkout"
        foreign = ("PYTHON", "PIP_", "SSL_", "DJANGO_", "NOBROKER_", "VIRTUAL_ENV")
        self.env = {name: text for name, text in os.environ.items() if not name.startswith(foreign)}
        self.env |= {
            "WINEPREFIX": str(folder / "prefix"),
            "WINEDEBUG": "-all",
            # Don't offer to download .NET and a browser engine, or add entries to the desktop.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",
            # Compiling every installed module takes minutes under Wine.
            "PIP_COMPILE": "0",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": "../wheels",
        }

    def set_up(self):
        ignored = shutil.ignore_patterns(".*", "__pycache__", "build", "var")
        shutil.copytree(ROOT, self.checkout, ignore=ignored)
        create = ["micromamba", "create", "-qy", "-p", self.python.parent, "--platform", "win-64"]
        create += ["--override-channels", "-c", "conda-forge", f"python={PYTHON}"]
        subprocess.run(create, check=True)
        # This machine's pip downloads the wheels, because it knows the index and its certificates.
        pip = self.folder / "pip"
        subprocess.run([sys.executable, "-m", "venv", pip], check=True)
        download = [pip / "bin" / "pip", "download", "-qq", "--dest", self.folder / "wheels"]
        download += ["--platform", "win_amd64", "--python-version", PYTHON, "--only-binary=:all:"]
        subprocess.run([*download, *requirements()], check=True)
        self.run("winecfg", "-v", "win10")

    def run(self, *command):
        """Run a Windows program and show its output; return its exit code and its last line."""
        say(f"> {' '.join(map(str, command))}")
        timer, line = threading.Timer(DEADLINE, self.shut_down), ""
        timer.daemon = True
        timer.start()
        # All streams are pipes, because Wine 8 gives Python an invalid handle for a Unix file.
        with subprocess.Popen(
            ["wine", *command],
            cwd=self.checkout,
            env=self.env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        ) as process:
            process.stdin.close()
            for line in process.stdout:
                # The indent keeps .ci/run from adding the program's counts to this script's.
                say(f"  {line}".rstrip() if COUNTS.match(line) else line.rstrip())
        timer.cancel()
        return process.returncode, line.strip()

    def shut_down(self):
        """End the programs in this prefix."""
        subprocess.run(["wineserver", "--kill"], env=self.env, check=False)


def requirements():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    return [
        *project["build-system"]["requires"],
        *project["project"]["dependencies"],
        *project["project"]["optional-dependencies"]["backport"],
        *project["dependency-groups"]["portable"],
        f"--requirement={ROOT / 'testproject' / 'requirements.txt'}",
        f"--constraint={ROOT / 'constraints.txt'}",
        # An editable install asks for this one when it runs.
        "editables",
        # pip evaluates markers for this machine, and would leave out what only Windows needs.
        *("colorama", "tzdata"),
    ]


def run_commands(windows):
    """Return the three counts. Each command before the tests counts as one test."""
    commands = [
        (windows.python, "-m", "venv", ".venv"),
        (r".venv\Scripts\pip.exe", "install", "--quiet", ".[backport]"),
        (windows.python, "demo.py"),
    ]
    broken = sum(windows.run(*command)[0] != 0 for command in commands)
    code, line = windows.run(windows.python, "runtests.py", *sys.argv[1:])
    found = COUNTS.fullmatch(line)
    passed, failed, skipped = map(int, found.groups()) if found else (0, 1, 0)
    return passed + len(commands) - broken, (failed or int(code != 0)) + broken, skipped


def run_all():
    if missing := [name for name in ("wine", "wineserver", "micromamba") if not shutil.which(name)]:
        say(f"Skipped, because these programs are missing: {', '.join(missing)}.")
        return 0, 0, 1
    with tempfile.TemporaryDirectory(prefix="nobroker-wine-") as folder:
        windows = Windows(Path(folder))
        try:
            windows.set_up()
            return run_commands(windows)
        except subprocess.CalledProcessError as error:
            say(f"Python for Windows could not be set up: {error}")
            return 0, 1, 0
        finally:
            windows.shut_down()


def say(text):
    print(text, flush=True)  # noqa: T201


if __name__ == "__main__":
    counts = run_all()
    say("{} passed, {} failed, {} skipped".format(*counts))
    sys.exit(1 if counts[1] else 0)
