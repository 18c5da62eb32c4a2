"""Time each feature through each interface: CPU time, latency, syncs and written bytes, beside a peer or plain MQTT.

    python -m bench.wide --list
    python -m bench.wide mqtt 'sdk.durable*' --rounds 5 --baseline ../previous --output results.json

A name selects a case, all cases that begin with it and a dot, or those that match it as a pattern. The cases with which
the selected ones are compared run too. docs/benchmarks/features.md has the method. The exit status is 1 if a case has
failed, for example because a message was missing or wrong.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import msgspec

from actors.broker.listener.open_files import allow_open_files
from bench.common.brokers import THIS_CHECKOUT, inside, is_checkout, kittiwake_of
from bench.common.environment import environment
from bench.wide.case import Case
from bench.wide.counters import counting_syncs
from bench.wide.report import BASELINE, OWN, Result, Rounds, print_tables, summary
from bench.wide.runner import Reply, Request
from bench.wide.table import CASES


def selected(names: Sequence[str]) -> list[Case]:
    """Return the cases with these names, or all. Raises ValueError for a name that selects none."""
    chosen: set[str] = set()
    for name in names or ["*"]:
        found = {case for case in CASES if fnmatchcase(case, name) or case.startswith(f"{name}.")}
        if not found:
            raise ValueError(f"no case is named {name!r}; --list prints the names")
        chosen |= found
    return [case for case in CASES.values() if case.name in chosen]


def groups(cases: Sequence[Case]) -> list[list[Case]]:
    """Group the cases by setup, and leave out the peers' cases that run beside another case anyway."""
    compared = {name for case in cases for name in case.beside}
    by_setup: dict[str, list[Case]] = {}
    for case in cases:
        if not (case.setup.is_peer and case.name in compared):
            by_setup.setdefault(case.setup.name, []).append(case)
    return list(by_setup.values())


@contextlib.contextmanager
def _runner(checkout: Path, folder: Path, variables: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start `runner.py`, which finds this `bench` in `folder`, and all other packages in `checkout`."""
    words = [kittiwake_of(checkout)[0], "-m", "bench.wide.runner", str(checkout)]
    env = inside(checkout)["env"] | variables
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=folder, env=env) as process:
        yield process


def _ask(runner: subprocess.Popen[bytes], request: Request) -> Reply:
    assert runner.stdin is not None
    assert runner.stdout is not None
    with contextlib.suppress(BrokenPipeError):
        os.write(runner.stdin.fileno(), msgspec.json.encode(request) + b"\n")
    if line := runner.stdout.readline():
        return msgspec.json.decode(line, type=Reply)
    return Reply(error=f"the runner has ended with status {runner.wait()}")


def _measure(
    group: Sequence[Case], runners: Mapping[str, subprocess.Popen[bytes]], options: argparse.Namespace
) -> Rounds:
    """Run a warm-up and the rounds of these cases, and of those with which they are compared."""
    names = dict.fromkeys(name for case in group for name in (*case.beside, case.name))
    rounds = Rounds()
    for number in range(options.rounds + 1):
        for name in names:
            checkouts = [OWN] if CASES[name].setup.is_peer else list(runners)
            for checkout in checkouts if number % 2 else reversed(checkouts):
                if (name, checkout) in rounds.errors:
                    continue
                reply = _ask(runners[checkout], Request(name, number, options.seed, options.scale, options.seconds))
                if reply.error:
                    rounds.errors[name, checkout] = reply.error
                elif number:
                    rounds.samples[name, checkout].append(reply.sample)
    return rounds


def _options(arguments: list[str] | None) -> tuple[argparse.Namespace, list[Case]]:
    parser = argparse.ArgumentParser("bench.wide", None, __doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="the cases to run; all by default")
    parser.add_argument("--list", action="store_true", help="print the cases, and run none")
    parser.add_argument("--rounds", type=int, default=1, help="rounds, of which the median is reported")
    parser.add_argument("--seed", type=int, default=1, help="the seed of all inputs")
    parser.add_argument("--baseline", type=Path, metavar="DIR", help="another checkout, which runs in turns")
    parser.add_argument("--seconds", type=float, help="the duration of each case that has a fixed rate")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all counts and durations")
    parser.add_argument("--output", type=Path, metavar="FILE", help="write all results as JSON")
    options = parser.parse_args(arguments)
    if min(options.rounds, options.scale, 1 if options.seconds is None else options.seconds) <= 0:
        parser.error("--rounds, --scale and --seconds must be positive")
    if options.baseline and not is_checkout(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    if options.output and not options.output.parent.is_dir():
        parser.error(f"--output: the folder {options.output.parent} does not exist")
    try:
        return options, selected(options.names)
    except ValueError as error:
        parser.error(str(error))


def main(arguments: list[str] | None = None) -> int:
    options, cases = _options(arguments)
    if options.list:
        for case in cases:
            print(f"{case.name:32}{(case.run.__doc__ or '').partition('\n')[0]}")
        return 0
    allow_open_files()
    checkouts = {OWN: THIS_CHECKOUT} | ({BASELINE: options.baseline.resolve()} if options.baseline else {})
    about = {"seed": options.seed, "rounds": options.rounds, "scale": options.scale, **environment()}
    results: dict[str, Result] = {}
    with tempfile.TemporaryDirectory(prefix="kittiwake-wide-") as directory, counting_syncs(Path(directory)) as syncs:
        Path(directory, "bench").symlink_to(THIS_CHECKOUT / "bench")
        for group in groups(cases):
            began_s = time.monotonic()
            with contextlib.ExitStack() as stack:
                runners = {
                    name: stack.enter_context(_runner(checkout, Path(directory), syncs))
                    for name, checkout in checkouts.items()
                }
                results |= summary(group, _measure(group, runners, options))
            print(f"{time.monotonic() - began_s:.0f} s:", *(case.name for case in group), file=sys.stderr)
            if options.output:  # after each group, so that an interrupted run keeps its results
                options.output.write_text(json.dumps({"environment": about, "cases": results}, indent=1))
    print_tables(results)
    print(f"\n{about}")
    return int(any(result["errors"] for result in results.values()))
