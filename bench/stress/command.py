"""Stress what clients share: one message to a whole fleet, a full budget, and the broker's time in a storm.

    uv run --dev python -m bench.stress --baseline ../previous
    uv run --dev python -m bench.stress offline one-at-a-time --brokers kittiwake mosquitto --rounds 3

Every run starts a new broker, and a ledger checks every delivery. The result is a Markdown table, in which a broker
that crashes, hangs or loses a message has "failed" and the reason. The exit status is 1 if this checkout fails a case.
`docs/benchmarks/stress.md` describes the method. `TMPDIR` must be on a real disk. The cases are:

"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.common.brokers import SAVING_MOSQUITTO, THIS_CHECKOUT, is_checkout
from bench.common.environment import environment
from bench.common.printing import exit_status, show
from bench.common.servers import find_program
from bench.overload.mqtt.network import raise_file_limit
from bench.peers import BASELINE, OWN, PROGRAMS
from bench.stress import fan_out, floods, forgotten, uploads
from bench.stress.run import Outcome, Run
from bench.stress.server import Server
from bench.stress.size import FULL, SMALL
from bench.sweep.other_brokers import MOSQUITTO, RABBITMQ
from bench.sweep.report import markdown_table

BROKERS = (OWN, BASELINE, MOSQUITTO, RABBITMQ)
PERIODIC = "persistence true\n"
"""Mosquitto's default saving, for loads in which writing its whole database after every change would be all it does."""

Outcomes = Mapping[str, Sequence[Outcome]]
"""The rounds of one case, by broker."""


class Case(NamedTuple):
    run: Callable[[Run], Awaitable[None]]
    summary: str
    peers: tuple[str, ...] = (MOSQUITTO,)
    """The other brokers that run by default. Without any, only Kittiwake can run the case."""
    persistence: str = SAVING_MOSQUITTO


CASES = {
    "file": Case(fan_out.file, "1 MB to 10,000 persistent sessions, half of them offline"),
    "file-kill": Case(fan_out.file_and_kill, "the same, with `kill -9` after the acknowledgement"),
    "file-scale-in": Case(fan_out.file_and_scale_in, "the same, while two workers become one", peers=()),
    "offline": Case(fan_out.offline, "100 readings to 5,000 offline sessions"),
    "one-at-a-time": Case(fan_out.one_at_a_time, "100 readings to 1,000 connected sessions", (MOSQUITTO, RABBITMQ)),
    "forgotten": Case(forgotten.alarms, "alarms while forgotten sessions fill the budget", persistence=PERIODIC),
    "storm": Case(floods.storm, "1 MB, 1,900 commands and paho clients in a storm", persistence=PERIODIC),
    "uploads": Case(uploads.at_once, "300 uploads of 2.9 MB, with 700 MB to spare", persistence=PERIODIC),
    "window": Case(floods.small_window, "a fleet beside a subscriber with a window of 20", persistence=PERIODIC),
}


def brokers_of(case: Case, options: argparse.Namespace) -> list[str]:
    if options.brokers:
        return [name for name in options.brokers if case.peers or name not in PROGRAMS]
    return [OWN, *([BASELINE] if options.baseline else []), *case.peers]


async def run_once(case: Case, broker: str, options: argparse.Namespace) -> Outcome:
    checkout = {OWN: THIS_CHECKOUT, BASELINE: options.baseline}.get(broker)
    with tempfile.TemporaryDirectory(prefix="kittiwake-stress-") as directory:
        server = Server(broker, checkout, directory, case.persistence, options.spare_mb)
        run = Run(server, SMALL if options.small else FULL, options.patience)
        outcome = await run.outcome_of(case.run, options.limit)
        if options.log:
            print(server.log(), end="", file=sys.stderr)
        return outcome


def run_case(name: str, options: argparse.Namespace) -> Outcomes:
    """Let the brokers take turns, and report each run on standard error."""
    outcomes: dict[str, list[Outcome]] = {broker: [] for broker in brokers_of(CASES[name], options)}
    for broker in list(outcomes) * options.rounds:
        outcomes[broker].append(outcome := asyncio.run(run_once(CASES[name], broker, options)))
        results = "; ".join(f"{title}: {_number(value)}" for title, value in outcome.results.items())
        print(f"{name}, {broker}: {_verdict([outcome])}; {results}", file=sys.stderr, flush=True)
    return outcomes


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 3):.3g}"


def _verdict(rounds: Sequence[Outcome]) -> str:
    return next((f"failed: {one.failure}" for one in rounds if one.failure), "all arrived") if rounds else ""


def _cell(rounds: Sequence[Outcome], title: str) -> str:
    values = [one.results[title] for one in rounds if title in one.results]
    if len(values) > 1:
        return "{} ({} to {})".format(*(_number(pick(values)) for pick in (median, min, max)))
    return "".join(map(_number, values))


def table(cases: Mapping[str, Outcomes]) -> str:
    """Return the median and the range of each measurement as Markdown, with a column for each broker."""
    brokers, rows = [name for name in BROKERS if any(name in outcomes for outcomes in cases.values())], []
    for name, outcomes in cases.items():
        columns = [outcomes.get(broker, ()) for broker in brokers]
        titles = dict.fromkeys(title for rounds in columns for one in rounds for title in one.results)
        rows.append([f"`{name}`", "ledger", *map(_verdict, columns)])
        rows += [["", title, *(_cell(rounds, title) for rounds in columns)] for title in titles]
    return "\n".join(markdown_table(["case", "measurement", *brokers], rows))


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    description = (__doc__ or "") + "\n".join(f"    {name:15}{case.summary}" for name, case in CASES.items())
    parser = argparse.ArgumentParser(
        "bench.stress", description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("cases", nargs="*", choices=CASES, metavar="CASE", help="by default, all")
    add("--baseline", type=Path, metavar="DIR", help="another checkout to measure in the same run")
    add("--brokers", nargs="+", choices=BROKERS, help="by default, all; RabbitMQ only in one-at-a-time")
    add("--rounds", type=int, default=1)
    add("--small", action="store_true", help="the size that the tests run")
    add("--spare-mb", type=float, default=4000, help="the address space that a broker may add after its start")
    add("--patience", type=float, default=20, metavar="SECONDS", help="a run fails after this long without progress")
    add("--limit", type=float, default=150, metavar="SECONDS", help="a run fails after this long in all")
    add("--log", action="store_true", help="copy Kittiwake's log to standard error after each run")
    add("--json", action="store_true")
    options = parser.parse_args(arguments)
    options.cases = options.cases or list(CASES)
    if min(options.rounds, options.spare_mb, options.patience, options.limit) <= 0:
        parser.error("every number must be positive")
    if options.baseline is None and BASELINE in (options.brokers or ()):
        parser.error("--brokers baseline needs --baseline")
    if options.baseline is not None and not is_checkout(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    for peer in PROGRAMS.keys() & {broker for name in options.cases for broker in brokers_of(CASES[name], options)}:
        try:
            find_program(PROGRAMS[peer])
        except FileNotFoundError as error:
            parser.error(f"{error}, or choose others with --brokers")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    raise_file_limit()  # the brokers inherit it
    cases = {name: run_case(name, options) for name in options.cases}
    if options.json:
        documents = {
            name: {broker: [one._asdict() for one in rounds] for broker, rounds in outcomes.items()}
            for name, outcomes in cases.items()
        }
        show({"cases": documents, "environment": environment()}, as_json=True)
    else:
        print(table(cases))
        show(environment(), as_json=False)
    return exit_status([name for name, own in cases.items() if any(one.failure for one in own.get(OWN, ()))])
