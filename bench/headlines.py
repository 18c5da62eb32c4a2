"""Measure the README's performance table, with each row's peers in the same run.

    uv run python -m bench.headlines                          # on an idle machine; writes bench/headlines.json
    uv run python -m bench.headlines production peers         # measures only these, and keeps the other results
    uv run python -m tests.docs.generate                      # copies the table to the README and the manual
    uv run python -m bench.headlines --small --to small.json  # only checks that everything runs

The peers are Debian's `mosquitto` and `nats-server`, and those of `bench.peers`. The file keeps each benchmark's
complete output. If a benchmark fails, its results are left out and the exit status is 1.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

from bench.common.brokers import THIS_CHECKOUT, command_of
from bench.common.environment import environment
from bench.common.machine_lock import run_alone

RESULTS = Path(__file__).with_suffix(".json")
PRODUCTION = "--workload mqtt-persistent --output --tls --one-address --returns-per-s 2"
"""The options of `bench.sweep` that define the production load."""
COMMANDS = {
    "filters": "bench.devices --filters 100 --rates 2000 --seconds 8 --beside mosquitto nats",
    "topics": "bench.devices --table busy fan-out lone --brokers mosquitto kittiwake --seconds 8",
    "replay": "bench.replay",
    "scaling": "bench.sweep --workload mqtt --sizes w1 w8 --rounds 5 --mosquitto",
    "production": f"bench.sweep {PRODUCTION} --sizes w1 w8 --devices 1200 --rounds 5 --mosquitto",
    "peers": "bench.peers",
}
SMALL = {
    "filters": "--clients 20 --filters 4 --rates 100 --seconds 0.5",
    "topics": "--seconds 0.5",
    "replay": "--readings 5000 --runs 1",
    "scaling": "--devices 100 --rounds 1 --seconds 0.1",
    "production": "--devices 100 --rounds 1 --seconds 0.1",
    "peers": "--devices 100 --rounds 1 --seconds 0.3 --warm-up 0 --java-warm-up 0",
}
"""The options that `--small` appends to each command."""
SCENARIOS = {
    "busy": "5,000 MQTT devices send 5,000 messages/s to one subscriber",
    "fan-out": "one MQTT message at a time goes to 1,000 subscribers",
    "lone": "one MQTT message every 10 ms goes to one subscriber",
}
LOADS = {
    "mqtt": "QoS 0, without logins, conditions or a stored output",
    "mqtt-persistent": "logins, persistent QoS 1 sessions, a condition for each device, and every reading stored",
}
"""By the sweep's workload."""
CONNECTIONS = {"tls": "TLS, ", "one_address": "one address, ", "returns_per_s": "steady reconnects, "}
"""By the key in the sweep's output."""

Row = tuple[str, str, str]
"""The workload, Kittiwake's result and the peers' results."""


def _number(value: float) -> str:
    """Round to two significant digits, because runs differ by a tenth or more."""
    return f"{float(f'{value:.2g}'):,.10g}"


def _loss(found: dict[str, Any]) -> str:
    return f" ({found['missing']:,} messages missing)" if found["missing"] else ""


def _filter_rows(found: dict[str, Any]) -> Iterator[Row]:
    def cell(broker: str) -> str:
        one = found[broker]
        return f"p99 latency {_number(one['delay_ms']['p99'])} ms, {_number(one['cpu_us']['all'])} µs{_loss(one)}"

    rate = int(next(iter(found["kittiwake"]["rates"])))
    yield (
        f"{found['clients']:,} devices send {rate:,} messages/s to {found['filters']} subscribers with content filters",
        f"{cell('kittiwake')} of CPU per message",
        f"filtering in the subscribers: Mosquitto {cell('mosquitto')}; NATS {cell('nats')}",
    )


def _topic_rows(found: dict[str, Any]) -> Iterator[Row]:
    for name, workload in SCENARIOS.items():
        own, peer = found[name]["kittiwake"], found[name]["mosquitto"]
        if name == "lone":
            cells = [f"{_number(one['delay_ms']['p50'])} ms" for one in (own, peer)]
            yield workload, f"median latency {cells[0]}", f"Mosquitto {cells[1]}{_loss(peer)}"
        else:
            cells = [f"{_number(one['cpu_us']['all'])} µs" for one in (own, peer)]
            growth = ", while it grew to a second process" if own["split"] else ""
            yield workload, f"{cells[0]} of CPU per delivery{growth}", f"Mosquitto {cells[1]}{_loss(peer)}"


def _replay_rows(found: dict[str, Any]) -> Iterator[Row]:
    few, every, peer = (_number(found[name]["rows_per_s"]) for name in ("one_percent", "all", "jetstream"))
    yield (
        f"one client replays {found['readings']:,} stored readings",
        f"{few} readings/s if 1 % match, {every} if all match",
        f"filtering in the client: NATS JetStream {peer} readings/s",
    )


def _scaling_rows(found: dict[str, Any]) -> Iterator[Row]:
    (sweep,) = found["by_subscriptions"].values()
    own, peer = sweep["sizes"]["w8"], sweep["mosquitto"]["w1"]
    cores = "simulated in slowed time" if found["method"] == "slowed" else "real"
    load = "".join(text for key, text in CONNECTIONS.items() if found.get(key)) + LOADS[found["workload"]]
    yield (
        f"{8 * found['publishers']:,} MQTT devices saturate eight workers on eight cores ({cores}): {load}",
        f"{_number(own['publications_per_second'])} messages/s, {own['speedup']:.1f} times one process",
        f"by topic, in memory, on its one core: Mosquitto {_number(peer['publications_per_second'])} messages/s",
    )


def _with_peers(row: Row, found: dict[str, Any]) -> Row:
    """Add the results of `bench.peers` to the production row. CPU times compare with one process in that run."""
    us = {name: _number(one["cpu_us"][0]) for name, one in found["brokers"].items()}
    workload, own, _ = row
    return (
        workload,
        f"{own}, which takes {us['kittiwake']} µs of CPU per message",
        f"by topic, on one core, without a condition or stored readings: RabbitMQ {us['rabbitmq']} µs and Artemis"
        f" {us['artemis']} µs, which also sync to disk; Mosquitto {us['mosquitto']} µs, in memory",
    )


ROWS: dict[str, Callable[[dict[str, Any]], Iterator[Row]]] = {
    "filters": _filter_rows,
    "topics": _topic_rows,
    "replay": _replay_rows,
    "scaling": _scaling_rows,
    "production": _scaling_rows,
}
NOT_IN_README = ("scaling",)
"""The README has six rows. Of the two sweeps it shows the production load, not the lightest."""


def markdown(results: dict[str, Any], without: Collection[str] = ()) -> str:
    """Return the table, after a sentence about the machine. `without` names the runs to leave out."""
    machine, outputs = results["environment"], {name: run["output"] for name, run in results["runs"].items()}
    rows = [
        _with_peers(row, outputs["peers"]) if name == "production" and "peers" in outputs else row
        for name, rows_of in ROWS.items()
        if name in outputs and name not in without
        for row in rows_of(outputs[name])
    ]
    lines = [
        f"These results were measured on one machine ({machine['processor']}, {machine['cores']} cores,"
        f" Python {machine['python']}), which also ran the clients.",
        "",
        "| workload | Kittiwake | other brokers |",
        "|---|---|---|",
        *(f"| {' | '.join(row)} |" for row in rows),
    ]
    return "\n".join(lines)


def _kept_runs(path: Path, names: Collection[str], machine: dict[str, Any]) -> dict[str, Any]:
    """Return the saved runs that are not measured again. Exits if they are from another kind of machine."""
    if not path.exists() or COMMANDS.keys() <= set(names):
        return {}
    saved = json.loads(path.read_text("utf-8"))
    if different := [key for key in ("processor", "cores", "python") if saved["environment"][key] != machine[key]]:
        raise SystemExit(f"bench.headlines: {path} differs from this machine in {', '.join(different)}; measure all")
    return {name: run for name, run in saved["runs"].items() if name not in names}


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.headlines", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"some of {', '.join(COMMANDS)} (default: all)")
    parser.add_argument("--to", type=Path, default=RESULTS, metavar="FILE", help="the file for the results")
    parser.add_argument("--small", action="store_true", help="use tiny sizes, whose results mean nothing")
    options = parser.parse_args(arguments)
    names = options.names or list(COMMANDS)
    if unknown := [name for name in names if name not in COMMANDS]:
        parser.error(f"there is no benchmark {unknown[0]}; choose from {', '.join(COMMANDS)}")
    if options.small and options.to.resolve() == RESULTS.resolve():
        raise SystemExit("bench.headlines: --small needs --to, so that its results stay out of the manual")
    if absent := [name for name in ("mosquitto", "nats") if command_of(name) is None]:
        raise SystemExit(f"bench.headlines: every row needs its peer; install {' and '.join(absent)}")
    machine = environment()
    results: dict[str, Any] = {"environment": machine, "runs": _kept_runs(options.to, names, machine)}
    for name in names:
        command, began_s = f"{COMMANDS[name]} {SMALL[name]}" if options.small else COMMANDS[name], time.monotonic()
        words = [sys.executable, "-m", *command.split(), "--json"]
        done = subprocess.run(words, cwd=THIS_CHECKOUT, stdout=subprocess.PIPE, text=True)
        print(f"{command}: exit status {done.returncode} after {time.monotonic() - began_s:.0f} s", file=sys.stderr)
        if done.returncode:
            print(done.stdout, file=sys.stderr)
            continue
        results["runs"][name] = {"command": command, "output": json.loads(done.stdout)}
        options.to.write_text(json.dumps(results, indent=1) + "\n")  # an interrupted sitting keeps its finished runs
    print(markdown(results))
    return int(not results["runs"].keys() >= set(names))


if __name__ == "__main__":
    sys.exit(run_alone(main))
