"""Exports the earlier release's tests to a temporary folder beside this source, and runs the public ones."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import click

from tests.checks.previous.public import Code
from tests.checks.previous.release import CASES, COMMIT, MOVED, chunk_of
from tests.support.manual import ROOT

HERE = Path(__file__).parent
CURRENT = ("actors", "autoscaler", "bench", "cluster", "configs", "pyproject.toml")
"""What is taken from this checkout. The manual is the earlier release's, because the tests run its examples."""


def export(folder: Path) -> None:
    archive = subprocess.run(
        ["git", "archive", COMMIT, *(f":!{one}" for one in CURRENT)], cwd=ROOT, capture_output=True
    )
    if archive.returncode:
        raise click.ClickException(
            f"git cannot export {COMMIT}, whose tests this check runs: {archive.stderr.decode().strip()}\n"
            "In a shallow clone, run `git fetch --unshallow`. Without a clone, make one with the whole history."
        )
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    for name in CURRENT:
        (folder / name).symlink_to(ROOT / name)


def update_helpers(folder: Path) -> None:
    """Replace the exported helpers by the current ones, which know how to start and crash this source."""
    for path in [*ROOT.glob("tests/support/**/*.py"), *ROOT.glob("tests/unit/**/*support.py")]:
        (target := folder / path.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)


def expected_failures() -> dict[str, str]:
    """Return the kind and the reason of each expected failure, by its test."""
    kinds = tomllib.loads((HERE / "expected_failures.toml").read_text(encoding="utf-8"))
    return {
        test: f"{kind}: {change['reason']}"
        for kind, changes in kinds.items()
        for change in changes
        for test in change["tests"]
    }


def run(folder: Path, tests: list[str], failures: dict[str, str], cases: int | None, options: list[str]) -> int:
    """Run these test functions of the folder, and return pytest's exit status."""
    selection = {"tests": tests, "expected_failures": failures, "cases": cases, "moved": MOVED}
    (folder / "selection.json").write_text(json.dumps(selection))
    shutil.copy(HERE / "plugin.py", folder / "selection_plugin.py")
    files = dict.fromkeys(test.partition("::")[0] for test in tests)
    command = [sys.executable, "-m", "pytest", "-p", "selection_plugin", *options, *files]
    with subprocess.Popen(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(folder)}) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            process.send_signal(signal.SIGINT)  # the release check signals only this process
            return process.wait()


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("prefix")
@click.argument("options", nargs=-1, type=click.UNPROCESSED)
def main(prefix: str, options: tuple[str, ...]) -> None:
    """Run the chunk PREFIX, or else the tests whose IDs begin with it. OPTIONS go to pytest."""

    def is_wanted(test: str) -> bool:
        return chunk_of(test) == prefix if prefix in CASES else test.startswith(prefix)

    with tempfile.TemporaryDirectory(prefix="kw-previous-") as name:
        export(folder := Path(name))
        code = Code(folder)
        wanted = list(filter(is_wanted, code.tests))
        tests = list(filter(code.is_public, wanted))
        if not tests:
            raise click.ClickException(f"{COMMIT} has no public test that begins with {prefix}")
        click.echo(f"{len(tests)} of {len(wanted)} test functions of {COMMIT} use only public interfaces.")
        update_helpers(folder)  # after the selection, which must depend only on the commit
        failures = {test: reason for test, reason in expected_failures().items() if is_wanted(test)}
        cases = None if options else CASES.get(prefix)
        sys.exit(run(folder, tests, failures, cases, ["-n0", "--strict-skips", *options]))


if __name__ == "__main__":
    main()
