"""`kittiwake edge`: runs a complete broker in one process."""

from __future__ import annotations

import time

import click

from actors.commands.broker import access_warnings, placed, report, short_path
from actors.commands.choosing import given_config
from actors.commands.failures import Interrupted
from actors.commands.running import run
from actors.commands.status import mqtt_line
from cluster.config import Config, load_config


@click.command(short_help="Run a broker in one process, for a gateway.")
@click.argument("file", required=False)
@click.option("--config", "config_path", metavar="FILE", help="The same as FILE.")
@click.option("--port", type=click.IntRange(0, 65535), metavar="PORT", help="Client port; 0 picks a free port.")
@click.option("--directory", type=click.Path(file_okay=False), metavar="DIRECTORY", help="Data directory.")
@click.option("--fresh", is_flag=True, help="Discard the state of an earlier cluster in the data directory.")
def edge(file: str | None, config_path: str | None, port: int | None, directory: str | None, fresh: bool) -> None:
    """Run a broker in one process, without Ray, until SIGINT (Ctrl-C) or SIGTERM."""
    path = given_config(file or config_path)
    config = placed(Config() if path is None else load_config(path), path, port, directory)
    try:
        run(lambda _: _serve(config, fresh), fast=True)
    except Interrupted:
        report("down")


async def _serve(config: Config, fresh: bool) -> None:
    from actors.edge.broker import single_process_broker
    from actors.sinks.supervisor import running_sinks

    begun_s = time.monotonic()
    async with single_process_broker(config, fresh=fresh, report=report) as broker, running_sinks(config, report):
        for endpoint in broker.endpoints:
            click.echo(endpoint)
        took_s = time.monotonic() - begun_s
        ready = f"ready on {broker.url} after {took_s:.1f} s, data in {short_path(config.directory)}; Ctrl-C ends it"
        for line in (ready, *mqtt_line(broker.mqtt_addresses, config), *access_warnings(config)):
            click.echo(line, err=True)
        await broker.serve_forever()
