"""`kittiwake autoscaler replay`: compares scaling policies on recorded load metrics."""

import json
import sys
from pathlib import Path
from typing import Any

import click

from actors.broker.monitoring.text_table import aligned
from actors.tools.commands.options import json_option
from cluster.helpers.quantities import plural


@click.command(short_help="Try policies on recorded signals.")
@click.argument("policies", nargs=-1, required=True, metavar="POLICY...", type=click.Path(dir_okay=False))
@click.option(
    "--on",
    "recording",
    required=True,
    type=click.Path(),
    metavar="RECORDING",
    help="A Parquet file of recorded signals, or a folder of them.",
)
@click.option(
    "--plot", type=click.Path(dir_okay=False), metavar="FILE.png", help="Plot load, sizes and latency over time."
)
@json_option
def replay(policies: tuple[str, ...], recording: str, plot: str | None, as_json: bool) -> None:
    """Simulate each POLICY on the signals that a cluster recorded, and compare the results.

    All policies are scored with the objectives and prices of the first. The first column shows what the cluster
    actually did. Results are measured where a policy chooses the recorded sizes; elsewhere a model fitted to the
    recording predicts them. The report shows the predicted share and the model's confidence. A policy's mode and pause
    settings are ignored.

    \b
    kittiwake autoscaler replay autoscaler.yaml cost-first.yaml --on signals/ --plot replay.png
    """
    from actors.broker.storage.recording import Recording
    from autoscaler.policy_file import load_policy
    from autoscaler.simulation.replay import fit, recorded
    from autoscaler.simulation.replay import replay as replayed
    from cluster.errors import KittiwakeError

    loaded = [load_policy(path) for path in policies]
    source = Recording(recording)
    plant = fit(source)
    if plant is None:
        raise KittiwakeError(f"{recording}: the recording is empty")
    runs = [recorded(source, plant, loaded[0])]
    with click.progressbar(length=plant.intervals * len(loaded), label="replay", file=sys.stderr) as bar:
        for path, policy in zip(policies, loaded, strict=True):
            run = replayed(policy, source, plant, loaded[0], lambda: bar.update(1))
            if any(other.name == run.name for other in runs):
                run.name = f"{run.name} ({Path(path).name})"
            runs.append(run)
    document = report(runs, plant, recording, loaded[0])
    click.echo(json.dumps(document, indent=2) if as_json else "\n".join(lines(document)))
    if plot is not None:
        from actors.tools.commands.scaling_plot import draw

        delays = [one.target for one in loaded[0].slo if one.metric == "notification_delay_ms"]
        try:
            draw(runs, plot, target_ms=min(delays, default=None))
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--plot") from error


def report(runs: list[Any], plant: Any, recording: str, yardstick: Any) -> dict[str, Any]:
    """Return the replay results as a JSON document. Times are in seconds unless the key names a unit."""
    from autoscaler.inputs.signals import LAYERS

    return {
        "recording": {
            "path": recording,
            "intervals": plant.intervals,
            "first_s": plant.first_s,
            "last_s": plant.last_s,
            "operations": plant.operations,
            "operation_s": plant.operation_s,
            "saturated_s": plant.saturated_s,
            "delays_s": plant.delays_s,
        },
        "model": {
            "error": None if plant.error == float("inf") else plant.error,
            "words": plant.words,
            "coefficients": plant.capacity.model.coefficients(),
            "sizes": [
                {
                    "sizes": one.sizes,
                    "observations": one.observations,
                    "capacity_per_s": one.capacity,
                    "speedup": one.speedup,
                    "efficiency": one.efficiency,
                    "karp_flatt": one.karp_flatt,
                    "base": one.base,
                }
                for one in plant.capacity.results()
            ],
        },
        "judged_by": yardstick.metadata.name,
        "currency": yardstick.cost.currency,
        "runs": [
            {
                "name": run.name,
                "transitions": run.card.transitions,
                "steps": run.card.steps,
                "oscillations": run.card.oscillations,
                "slo_minutes_missed": run.card.missed_minutes,
                "late_values": {name: round(count) for name, count in run.card.late.items()},
                "replica_hours": {layer: run.card.replica_hours[layer] for layer in LAYERS},
                "cost": run.card.cost,
                "measured_s": run.measured_s,
                "predicted_s": run.predicted_s,
                "waited_s": run.waited_s,
            }
            for run in runs
        ],
    }


def lines(document: dict[str, Any]) -> list[str]:
    recording, model, runs = document["recording"], document["model"], document["runs"]
    minutes = (recording["last_s"] - recording["first_s"]) / 60
    head = f"{recording['path']}: {plural(recording['intervals'], 'interval')}, {minutes:,.0f} minutes"
    names = [run["name"] for run in runs]
    objectives = list(runs[0]["slo_minutes_missed"])
    rows: list[tuple[str, list[str]]] = [
        ("transitions", [f"{run['transitions']:,}" for run in runs]),
        ("replicas started or stopped", [f"{run['steps']:,}" for run in runs]),
        ("oscillations", [f"{run['oscillations']:,}" for run in runs]),
    ]
    for name in objectives:
        missed = [f"{run['slo_minutes_missed'][name]:,.1f}" for run in runs]
        rows.append((f"minutes missed: {name}", missed))
    rows.append(("replica hours", [f"{sum(run['replica_hours'].values()):,.2f}" for run in runs]))
    for layer in runs[0]["replica_hours"]:
        hours = [f"{run['replica_hours'][layer]:,.2f}" for run in runs]
        rows.append((f"  {layer.replace('_', ' ')}s", hours))
    rows.append((f"cost, {document['currency']}", [f"{run['cost']:,.2f}" for run in runs]))
    rows.append(("of the time predicted", [_predicted_share(run) for run in runs]))
    return [
        head,
        f"scored with the objectives and prices of {document['judged_by']}",
        "",
        *aligned([["", *names], *([name, *values] for name, values in rows)], numbers_from=1),
        "",
        *_caveats(document, model),
    ]


def _predicted_share(run: dict[str, Any]) -> str:
    total = run["measured_s"] + run["predicted_s"]
    return f"{run['predicted_s'] / total:.0%}" if total else "-"


def _caveats(document: dict[str, Any], model: dict[str, Any]) -> list[str]:
    recording = document["recording"]
    basis = (
        f"the median of {plural(recording['operations'], 'operation')} in it"
        if recording["operations"]
        else "assumed, as none was recorded"
    )
    caveats = [
        "Predicted values come from a capacity model fitted to the recording, not from a cluster.",
        f"Model accuracy: {model['words']}. An operation takes {recording['operation_s']:.1f} s, {basis}.",
    ]
    if recording["saturated_s"]:
        caveats.append(
            f"For {recording['saturated_s']:,.0f} s a slice was saturated: publishers may have wanted more than was "
            "recorded then, and larger sizes would look better than they are."
        )
    waited = [f"{run['name']} {run['waited_s']:,.0f} s" for run in document["runs"] if run["waited_s"]]
    if waited:
        caveats.append(
            f"Publications would have waited for more than a second under {', '.join(waited)}: a cluster would have "
            "throttled its publishers, whereas the model lets the latency grow."
        )
    if not recording["delays_s"]:
        caveats.append("No latencies were recorded, so the objectives cannot be evaluated.")
    return caveats
