"""Runs mypy on the source and the tests together: `python -m tests.type_check`. Further arguments go to mypy.

The source is checked as by `mypy` alone. Tests need no annotations, so they are checked only for what a rename or a
changed signature breaks. A slow test then does not stay outdated until it runs.

mypy's own settings cannot express this. It reports a patched import and an attribute of a subclass under the same code
as a renamed method, and allowing the first would relax the source's checks too. So this module filters its report.
"""

import json
import linecache
import re
import signal
import subprocess
import sys
import tomllib
from collections.abc import Collection
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
INTERFACES = {"Handler", "Message", "StateMachine"}
"""Base classes through which tests use the attributes of a subclass."""

_CLASS = re.compile(r"^ *class (\w+)", re.MULTILINE)
_MISSING_ATTRIBUTE = re.compile(r'(?:Item )?"([^"]+)"(?: of "([^"]+)")? has no attribute')
_UNPACKING = re.compile(r"(?:\(|, |^ +)\*\w")


def is_outdated_use(code: str, message: str, line: str, classes: Collection[str]) -> bool:
    """Return whether an error in this line of a test is about a name or an argument that does not exist.

    Args:
        classes: The names of the repository's classes. Any other type, such as `object`, is an imprecise inference.
    """
    if code in ("attr-defined", "union-attr") and (missing := _MISSING_ATTRIBUTE.match(message)):
        owner, union = missing.groups()
        if union not in (None, f"{owner} | None", f"{owner} | Any | None"):
            return False  # the test expects another member of the union
        return owner.removeprefix("type[").rstrip("]").partition("[")[0] in classes
    if code == "attr-defined":
        return "does not explicitly export" not in message
    if code == "call-arg":  # mypy assumes that `*values` of unknown length fills all remaining parameters
        return not (message.startswith("Too many arguments") and _UNPACKING.search(line))
    return code in ("name-defined", "import-not-found", "syntax")


def main(arguments: list[str]) -> int:
    packages = [*tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["mypy"]["packages"], "tests"]
    command = [sys.executable, "-m", "mypy", "--output=json", *(f"--package={one}" for one in packages), *arguments]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    errors: list[dict[str, Any]] = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    if done.returncode not in (0, 1) or (done.returncode and not errors):  # mypy has not finished its checks
        print(done.stdout)
        return 2
    paths = [path for package in packages for path in ROOT.joinpath(*package.split(".")).rglob("*.py")]
    classes = {name for path in paths for name in _CLASS.findall(path.read_text("utf-8"))} - INTERFACES
    count = 0
    for error in errors:
        file, number, code, message = error["file"], error["line"], error["code"], error["message"]
        line = linecache.getline(str(ROOT / file), number)
        if error["severity"] == "error" and (
            Path(file).parts[0] != "tests" or is_outdated_use(code, message, line, classes)
        ):
            print(f"{file}:{number}: error: {message}  [{code}]")
            count += 1
    print(f"{count} errors in {', '.join(packages)}")
    return min(count, 1)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # `subprocess.run` then kills mypy
    sys.exit(main(sys.argv[1:]))
