"""`kittiwake autoscaler`: inspect and control the autoscaler."""

import json
from typing import Any

import click

from actors.tools.commands import capacity_plan, policy_replay
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.scale import ask


@click.group(short_help="Inspect and control the autoscaler.")
def autoscaler() -> None:
    """Inspect and control the autoscaler of a running cluster.

    \b
    kittiwake autoscaler explain
    kittiwake autoscaler pause
    """


@autoscaler.command(short_help="Show the last decisions and their reasons.")
@click.option("-n", "count", type=click.IntRange(1, 500), default=5, show_default=True, help="Decisions to show.")
@click.option("-v", "--verbose", is_flag=True, help="Also show the metrics, the model, all proposals and all stages.")
@cluster_option
@json_option
def explain(config_path: str | None, count: int, verbose: bool, as_json: bool) -> None:
    """Show the autoscaler's recent decisions, oldest first.

    Each decision names the trigger that asked for a layer's size, and what has kept the layer from that size. Identical
    consecutive decisions are shown once. Decisions that changed nothing take one line, except the newest.

    \b
    kittiwake autoscaler explain
    kittiwake autoscaler explain -n 1 -v
    """
    _show(ask(config_path, lambda admin: admin.autoscaler("explain", count=count)), as_json, verbose=verbose)


@autoscaler.command(short_help="Pause automatic scaling.")
@cluster_option
@json_option
def pause(config_path: str | None, as_json: bool) -> None:
    """Pause the autoscaler until `kittiwake autoscaler resume`, even across restarts.

    A scaling operation in progress continues, and `kittiwake scale` still works.
    """
    _show(ask(config_path, lambda admin: admin.autoscaler("pause")), as_json, short=True)


@autoscaler.command(short_help="Resume automatic scaling.")
@cluster_option
@json_option
def resume(config_path: str | None, as_json: bool) -> None:
    """Resume the autoscaler, even if the policy file paused it."""
    _show(ask(config_path, lambda admin: admin.autoscaler("resume")), as_json, short=True)


@autoscaler.command(short_help="Set the mode: auto, advise or manual.")
@click.argument("mode", type=click.Choice(["auto", "advise", "manual"]))
@cluster_option
@json_option
def mode(config_path: str | None, mode: str, as_json: bool) -> None:
    """Set the autoscaler's mode.

    auto applies its decisions. advise only reports them, in metrics and in `explain`. manual makes no decisions. The
    setting overrides the policy's mode until you change it again, even across restarts.
    """
    _show(ask(config_path, lambda admin: admin.autoscaler("mode", mode=mode)), as_json, short=True)


autoscaler.add_command(policy_replay.replay)
autoscaler.add_command(capacity_plan.plan)


def _show(document: dict[str, Any], as_json: bool, *, short: bool = False, verbose: bool = False) -> None:
    from autoscaler.explain import text_of

    if as_json:
        click.echo(json.dumps(document, indent=2))
        return
    text = text_of({**document, "decisions": []} if short else document, verbose=verbose)
    click.echo(text.splitlines()[0] if short else text)
    if document["trouble"]:
        click.echo(f"kittiwake: the autoscaler failed and was restarted: {document['trouble']}", err=True)
