"""`kittiwake ngsi`: serves the FIWARE NGSI-v2 API."""

import gc

import click
from msgspec.structs import replace

from actors.broker.process.logs import Info, logging_to_stderr, report
from actors.broker.process.streams import guard_streams
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import Interrupted
from actors.tools.commands.options import cluster_option
from actors.tools.commands.running import run


@click.command(short_help="Serve the FIWARE NGSI-v2 API.")
@cluster_option
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="HTTP port; overrides ngsi.port. 0 picks a free port.",
)
@click.option(
    "--allow",
    multiple=True,
    metavar="URL",
    help="Let subscriptions notify this URL and the paths below it, in addition to ngsi.endpoints. Repeatable.",
)
@click.option("--discard-unreadable", is_flag=True, help="Delete the subscriptions that ngsi.key does not decrypt.")
def ngsi(config_path: str | None, port: int | None, allow: tuple[str, ...], discard_unreadable: bool) -> None:
    """Serve NGSI-v2 for a running cluster until SIGINT (Ctrl-C) or SIGTERM, and print its address.

    Entities, subscriptions and pending notifications are stored in the cluster. Run one server per cluster: a second
    one takes over, and the first exits. The settings are in the `ngsi` section of the configuration.

    \b
    kittiwake ngsi
    kittiwake ngsi --allow http://localhost:8668/v2/notify
    """
    from actors.broker.clients.service_load import reporting_load
    from actors.broker.listener.open_files import allow_open_files
    from actors.services.ngsi.server import serving

    guard_streams()
    config = chosen_config(config_path)
    settings = replace(config.ngsi, endpoints=[*config.ngsi.endpoints, *allow])
    config = replace(config, ngsi=settings if port is None else replace(settings, port=port))

    async def serve() -> None:
        async with serving(config, discard_unreadable=discard_unreadable) as server:
            click.echo(server.url)
            with reporting_load(config, "ngsi"):
                await server.maintain()

    click.get_current_context().with_resource(logging_to_stderr(config.log))
    allow_open_files()
    gc.freeze()  # a large request starts full collections, which would otherwise scan all modules
    try:
        run(lambda _: serve(), fast=True)
    except Interrupted:
        report(Info("down"))
