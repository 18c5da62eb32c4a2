"""`kittiwake rebalance`: even out the load of the connection points."""

import json

import click

from actors.broker.monitoring.text_table import table
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.scale import ask
from cluster.helpers.quantities import plural
from cluster.messages.documents import Document


@click.command(short_help="Even out the load of the connection points.")
@cluster_option
@click.option("--plan", is_flag=True, help="Measure the load and show the moves without executing them.")
@click.option("--no-wait", is_flag=True, help="Return without waiting for the moves to finish.")
@json_option
@click.pass_context
def rebalance(ctx: click.Context, config_path: str | None, plan: bool, no_wait: bool, as_json: bool) -> None:
    """Move clients, with their sessions and conditions, until the connection points have an even load.

    The cluster does this by itself unless `rebalancing.automatic` is false or the load is very small.

    Ctrl-C only stops waiting. Exit code 1 if the load stays uneven, as when one client causes it; 0 with --plan.

    \b
    kittiwake rebalance --plan
    kittiwake rebalance
    """

    def report(progress: Document) -> None:
        click.echo(f"kittiwake: {_summary(progress)}", err=True)

    try:
        result = ask(config_path, lambda admin: admin.rebalance(plan=plan, wait=plan or not no_wait, progress=report))
    except Interrupted:
        if not plan:
            click.echo("kittiwake: rebalancing continues; see `kittiwake top`", err=True)
        raise
    if plan and result["moved"]:
        click.echo("kittiwake: the clients were moved by a run that was already under way, not by this plan", err=True)
    click.echo(json.dumps(result, indent=2) if as_json else _describe(result))
    ctx.exit(1 if result["state"] == "uneven" and not plan else 0)


def _summary(result: Document) -> str:
    moved, waiting = f"{plural(result['moved'], 'client')} moved", sum(one["clients"] for one in result["moves"])
    if result["state"] == "planned":
        return f"{plural(waiting, 'client')} would move, of which {result['reconnects']:,} would reconnect"
    if result["state"] == "running":
        return result["reason"] or (f"{moved}, {waiting:,} to go" if waiting else "measuring the load")
    return f"{moved}; the load is {result['state']}" + (f": {result['reason']}" if result["reason"] else "")


def _describe(result: Document) -> str:
    rows = [("CONNECTION POINT", "CLIENTS", "LOAD", "GIVES" if result["moves"] else "")]
    for point in result["connection_points"]:
        gives = [f"{one['clients']:,} to {one['to']}" for one in result["moves"] if one["from"] == point["slot"]]
        rows.append((str(point["slot"]), f"{point['clients']:,}", f"{point['load_share']:.0%}", ", ".join(gives)))
    return f"{table(rows)}\n{_summary(result)}" if result["connection_points"] else _summary(result)
