"""Check the sample project with mypy and pyright.

    tox -e lint

Each must report an error on every line that ends with `# error`, and on no other line.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


def run(*arguments):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, cwd=HERE, env=environment, capture_output=True, text=True)
    if not done.stdout.startswith("{"):
        sys.exit(f"{arguments[0]} reported no errors, or failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def mypy():
    found = map(json.loads, run("mypy", "--output", "json").splitlines())
    return {
        (Path(one["file"]).name, one["line"]): one["message"]
        for one in found
        if one["severity"] == "error"
    }


def pyright():
    found = json.loads(run("pyright", "--outputjson", "--pythonpath", sys.executable))
    return {
        (Path(one["file"]).name, one["range"]["start"]["line"] + 1): one["message"]
        for one in found["generalDiagnostics"]
    }


def main():
    lines = {
        (path.name, number): line
        for path in (HERE / "sample").glob("*.py")
        for number, line in enumerate(path.read_text().splitlines(), 1)
    }
    expected = {place for place, line in lines.items() if line.endswith("# error")}
    problems = [(place, "has an ignore") for place, line in lines.items() if ": ignore" in line]
    for checker in (mypy, pyright):
        found, name = checker(), checker.__name__
        problems += [(place, f"{name}: {found[place]}") for place in found.keys() - expected]
        problems += [(place, f"{name} found no error") for place in expected - found.keys()]
    for (file, line), problem in sorted(problems):
        sys.stdout.write(f"{file}:{line}: {problem}\n")
    sys.stdout.write(f"{len(expected)} expected errors, {len(problems)} problems\n")
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
