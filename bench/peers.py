"""Compare the CPU time of a production message with RabbitMQ's, Artemis's and Mosquitto's.

    python -m bench.peers
    python -m bench.peers --peers rabbitmq --baseline ../previous --json

The load is the production load of `bench.sweep` without reconnects, in real time. Each broker has one core, and
Kittiwake is one worker. The brokers take turns, and every delivery is checked. A ratio compares the rounds of one turn.

RabbitMQ's quorum queues and Artemis's journal sync a message to disk before its PUBACK, as Kittiwake does. Mosquitto
stores nothing. The peers do less: they select by topic, run no condition, and keep no delivered message. Only Mosquitto
checks passwords and an ACL.

`.ci/conda rabbitmq rabbitmq-server:rabbitmq-server` installs RabbitMQ. Artemis needs Java 25 and Maven, which fetches
it into `~/.cache/kittiwake`. `TMPDIR` must be on a real disk.
"""

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any

from bench.common import artemis
from bench.common.brokers import is_checkout
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.servers import find_program
from bench.sweep.clients import SweepError
from bench.sweep.other_brokers import ARTEMIS, MOSQUITTO, RABBITMQ
from bench.sweep.processes import WORKER
from bench.sweep.report import markdown_table
from bench.sweep.runner import ROOT, Runner
from bench.sweep.size import parse_size
from bench.sweep.trial import PERSISTENT, Round, Trial

OWN, BASELINE = "kittiwake", "baseline"
PROGRAMS = {RABBITMQ: "rabbitmq-server", ARTEMIS: "java", MOSQUITTO: "mosquitto"}
SUBSCRIBERS = 16


def _cpu_us(one: Round) -> float:
    return one.process_us[WORKER][0]


def _spread(values: Sequence[float], digits: int) -> list[float]:
    return [round(pick(values), digits) for pick in (median, min, max)]


def summarise(rounds: Mapping[str, Sequence[Round]]) -> dict[str, dict[str, list[float]]]:
    """Return each broker's results as the median, the lowest and the highest value of its rounds."""
    return {
        name: {
            "cpu_us": _spread(list(map(_cpu_us, own)), 1),
            "messages_per_s": _spread([one.publications_per_second for one in own], 0),
            "utilisation": _spread([one.publications_per_second * _cpu_us(one) / 1e6 for one in own], 2),
            "kittiwake_against": _spread([_cpu_us(a) / _cpu_us(b) for a, b in zip(rounds[OWN], own, strict=True)], 3),
        }
        for name, own in rounds.items()
    }


def _warm_up(runner: Runner, messages: int, round_s: float) -> list[Round]:
    """Run rounds until they have carried a number of messages, because Java compiles a method after so many calls."""
    rounds = [runner.round()]
    while round_s * sum(one.publications_per_second for one in rounds) < messages:
        rounds.append(runner.round())
    return rounds


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Return the results of each broker, and the CPU time per message in its warm-up rounds. Raises SweepError."""
    checkouts = {OWN: ROOT} | ({BASELINE: options.baseline.resolve()} if options.baseline else {})
    load = (parse_size("w1"), PERSISTENT, options.devices, SUBSCRIBERS, options.seconds)
    with ExitStack() as stack:
        runners: dict[str, Runner] = {}
        for name in dict.fromkeys([*checkouts, *options.peers]):
            trial = Trial(*load, factor=1, has_output=True, has_tls=True, other_broker=name * (name in PROGRAMS))
            runner = runners[name] = stack.enter_context(closing(Runner(trial, checkouts.get(name, ROOT), Path())))
            runner.wait()
            for _step in ("logins", "first readings"):
                runner.advance()
                runner.wait()
        warm_ups = {
            name: _warm_up(runner, options.java_warm_up if name == ARTEMIS else options.warm_up, options.seconds)
            for name, runner in runners.items()
        }
        rounds: dict[str, list[Round]] = {name: [] for name in runners}
        for name, runner in list(runners.items()) * options.rounds:
            rounds[name].append(runner.round())
    return {
        name: results | {"warm_up_us": [round(_cpu_us(one)) for one in warm_ups[name]]}
        for name, results in summarise(rounds).items()
    }


def table(brokers: Mapping[str, Any]) -> str:
    columns = {
        "cpu_us": ("CPU µs per message", ",.0f"),
        "kittiwake_against": ("Kittiwake's, against that", ".2f"),
        "messages_per_s": ("messages/s", ",.0f"),
        "utilisation": ("utilisation", ".2f"),
    }
    rows = [
        [name, *("{:{f}} ({:{f}} to {:{f}})".format(*own[key], f=form) for key, (_, form) in columns.items())]
        for name, own in brokers.items()
    ]
    return "\n".join(markdown_table(["broker", *(title for title, _ in columns.values())], rows))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.peers", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--peers", choices=PROGRAMS, nargs="*", default=list(PROGRAMS))
    add("--baseline", type=Path, metavar="DIR", help="another checkout to measure in the same run")
    add("--devices", type=int, default=1200)
    add("--rounds", type=int, default=5)
    add("--seconds", type=float, default=3.0, help="the length of a round")
    add("--warm-up", type=int, default=20_000, metavar="MESSAGES", help="for each broker except Artemis")
    add("--java-warm-up", type=int, default=200_000, metavar="MESSAGES", help="for Artemis")
    add("--json", action="store_true")
    options = parser.parse_args(arguments)
    if min(options.devices, options.rounds, options.seconds) <= 0:
        parser.error("--devices, --rounds and --seconds must be positive")
    if options.baseline is not None and not is_checkout(options.baseline):
        parser.error(f"--baseline: {options.baseline} is not a checkout of Kittiwake")
    try:
        for name in options.peers:
            find_program(PROGRAMS[name])
        if ARTEMIS in options.peers:
            artemis.fetch()
        brokers = measure(options)
    except (SweepError, FileNotFoundError, RuntimeError) as error:
        sys.exit(f"bench.peers: {error}")
    settings = {name: getattr(options, name) for name in ("devices", "rounds", "seconds", "warm_up", "java_warm_up")}
    print(json.dumps(settings | {"brokers": brokers, "environment": environment()}) if options.json else table(brokers))


if __name__ == "__main__":
    run_alone(main)
