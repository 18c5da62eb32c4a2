"""`kittiwake drain`: move everything off a machine, or put the machine back in service."""

import json
from typing import Any

import click

from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.operations import describe_drain
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.scale import ask


@click.command(short_help="Move everything off a machine.")
@click.argument("node")
@cluster_option
@click.option("--undo", is_flag=True, help="Put the machine back in service.")
@click.option("--no-wait", is_flag=True, help="Return without waiting for the drain to finish.")
@click.option(
    "--timeout",
    "timeout_s",
    type=DurationType(least=0.001),
    metavar="DURATION",
    help="Stop waiting after this time. The drain continues. Default: no limit.",
)
@json_option
@click.pass_context
def drain(
    ctx: click.Context,
    node: str,
    config_path: str | None,
    undo: bool,
    no_wait: bool,
    timeout_s: float | None,
    as_json: bool,
) -> None:
    """Move the slices, clients, spares and coordinator off the machine NODE, so that it can be switched off.

    NODE is an IP address, as in `kittiwake status`, or a Ray node id. No message is lost. The machine stays out of
    service until its Ray node is restarted or the drain is undone.

    Ctrl-C only stops waiting. Exit code 0 once nothing of the cluster runs on the machine; 1 if the drain is refused,
    is undone meanwhile, or exceeds --timeout.

    \b
    kittiwake drain 10.0.0.12
    kittiwake drain 10.0.0.12 --undo
    """

    def report(machine: dict[str, Any]) -> None:
        click.echo(f"kittiwake: {describe_drain(machine)}", err=True)

    if undo:
        machines = ask(config_path, lambda admin: admin.undrain(node))
    else:
        try:
            machines = ask(
                config_path, lambda admin: admin.drain(node, wait=not no_wait, timeout_s=timeout_s, progress=report)
            )
        except Interrupted:
            click.echo(f"kittiwake: the drain continues; `kittiwake drain {node} --undo` ends it", err=True)
            raise
    click.echo(json.dumps(machines, indent=2) if as_json else "\n".join(map(describe_drain, machines)))
    ctx.exit(1 if not undo and any(machine["state"] == "in service" for machine in machines) else 0)
