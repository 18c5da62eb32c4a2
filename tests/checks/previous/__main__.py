"""Exports the baseline's tests to a temporary folder beside this source, and runs the public ones."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import click

from tests.checks.previous.public import Code
from tests.checks.previous.release import CASES, DELETED_SETTINGS, MOVED, REMOVED, TOOLS, chunk_of
from tests.support.manual import ROOT
from tests.support.releases import BASELINE, changelog_since_baseline, check_out

HERE = Path(__file__).parent
CURRENT = ("actors", "autoscaler", "bench", "cluster", "configs", "pyproject.toml")
"""What is taken from this checkout. The manual is the baseline's, because the tests run its examples."""
KINDS = ("corrected", "internal", "reworded", "upgraded")
"""The reasons for which a test of the baseline may fail."""


def export(folder: Path) -> None:
    archive = subprocess.run(
        ["git", "archive", BASELINE, *(f":!{one}" for one in CURRENT)], cwd=ROOT, capture_output=True
    )
    if archive.returncode:
        raise click.ClickException(
            f"git cannot export {BASELINE}, whose tests this check runs: {archive.stderr.decode().strip()}\n"
            "In a shallow clone, run `git fetch --unshallow`. Without a clone, make one with the whole history."
        )
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    for name in CURRENT:
        if any(tool.startswith(f"{name}/") for tool in TOOLS):  # through a link, the tool would land in the checkout
            shutil.copytree(ROOT / name, folder / name)
        else:
            (folder / name).symlink_to(ROOT / name)
    if TOOLS:
        check_out(BASELINE, folder, TOOLS)


def follow_moves(folder: Path) -> None:
    """Give the moved modules their new names in the exported tests: in imports, attributes and strings alike."""
    # The lookbehind spares the tests' own packages, such as `tests.unit.actors.web`, which keep their places.
    old_names = re.compile(rf"(?:(?<![\w.])|(?<=\bkittiwake\.)|(?<=\\0))({'|'.join(map(re.escape, MOVED))})\b")
    for path in folder.glob("tests/**/*.py") if MOVED else ():
        text = path.read_text(encoding="utf-8")
        path.write_text(old_names.sub(lambda old: MOVED[old[1]], text), encoding="utf-8")


def delete_settings(folder: Path) -> None:
    """Delete the removed settings from the configurations that the exported tests construct."""
    argument = re.compile(rf"\b(?:{'|'.join(DELETED_SETTINGS)})=\d+,? ?")
    for path in folder.glob("tests/**/*.py") if DELETED_SETTINGS else ():
        path.write_text(argument.sub("", path.read_text(encoding="utf-8")), encoding="utf-8")


def update_helpers(folder: Path) -> None:
    """Replace the exported helpers by the current ones, which know how to start and crash this source."""
    for path in [
        ROOT / "tests/conftest.py",
        ROOT / "tests/properties/leaks.py",  # the baseline's version does not end on Python 3.14
        ROOT / "tests/transcripts/runner.py",  # it names every message between the slices
        *ROOT.glob("tests/support/**/*.py"),
        *ROOT.glob("tests/unit/**/*support.py"),
    ]:
        (target := folder / path.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target)


def expected_failures() -> dict[str, str]:
    """Return the kind and the reason of each expected failure, by its test."""
    kinds = tomllib.loads((HERE / "expected_failures.toml").read_text(encoding="utf-8"))
    if unknown := kinds.keys() - KINDS:
        raise click.ClickException(f"expected_failures.toml: {min(unknown)} is not one of {', '.join(KINDS)}")
    for change in kinds.get("upgraded", ()):
        if change["step"] not in changelog_since_baseline():
            raise click.ClickException(f"expected_failures.toml: the changelog has no upgrade step {change['step']!r}")
    return {
        test: f"{kind}{'' if change.get('run', True) else ', not run'}: {change['reason']}"
        for kind, changes in kinds.items()
        for change in changes
        for test in change["tests"]
    }


def run(folder: Path, tests: list[str], failures: dict[str, str], cases: int | None, options: list[str]) -> int:
    """Run these test functions of the folder, and return pytest's exit status."""
    selection = {"tests": tests, "expected_failures": failures, "cases": cases, "removed": REMOVED}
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
            raise click.ClickException(f"{BASELINE} has no public test that begins with {prefix}")
        click.echo(f"{len(tests)} of {len(wanted)} test functions of {BASELINE} use only public interfaces.")
        # These come after the selection, which must depend only on the commit.
        follow_moves(folder)
        delete_settings(folder)
        update_helpers(folder)
        failures = {test: reason for test, reason in expected_failures().items() if is_wanted(test)}
        cases = None if set(options) - {"--collect-only"} else CASES.get(prefix)
        sys.exit(run(folder, tests, failures, cases, ["-n0", "--strict-skips", *options]))


if __name__ == "__main__":
    main()
