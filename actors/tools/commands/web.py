"""`kittiwake web`: serves the live map and the console in a separate process."""

from contextlib import nullcontext
from functools import partial

import click
from msgspec.structs import replace

from actors.broker.process.streams import guard_streams
from actors.tools.commands.choosing import chosen_config, given_config
from actors.tools.commands.failures import CommandFailure, Interrupted
from actors.tools.commands.options import cluster_option
from actors.tools.commands.running import run
from cluster.config import Config, load_config
from cluster.errors import ConfigError


@click.command(short_help="Serve the live map and the console.")
@cluster_option
@click.option(
    "--url",
    metavar="URL",
    help="Serve only the map, of the cluster at this address. It logs in with web.user and web.password_file of the "
    "configuration, or else with KITTIWAKE_USER and KITTIWAKE_PASSWORD.",
)
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="HTTP port; overrides web.port. 0 picks a free port.",
)
@click.option("--dev", is_flag=True, help="Re-read the page's files on each reload, for development.")
@click.option("--print-key", is_flag=True, help="Serve nothing, and print the console's access key to stdout.")
@click.option(
    "--new-key",
    "replaces_key",
    is_flag=True,
    help="Like --print-key, but replace the key first. Every console that uses the old key is logged out.",
)
def web(
    config_path: str | None, url: str | None, port: int | None, dev: bool, print_key: bool, replaces_key: bool
) -> None:
    """Serve the web page until SIGINT (Ctrl-C) or SIGTERM, and print its address.

    `kittiwake up` already serves the page. Use this command on another machine, or for a cluster with `web: {enabled:
    false}`. The settings are in the `web` section of the configuration.

    \b
    kittiwake web --port 8080
    kittiwake web --url kittiwakes://broker.example --config portal.yaml
    kittiwake web --print-key
    """
    if print_key or replaces_key:
        if url is not None:
            raise click.UsageError("--print-key and --new-key use the data directory or the store, and take no --url")
        click.echo(_console_key(chosen_config(config_path), replaces=replaces_key))
        return

    from actors.broker.clients.service_load import reporting_load
    from actors.broker.clients.service_login import local_client, remote_client
    from actors.services.web.addresses import address_lines
    from actors.services.web.files import PageFiles
    from actors.services.web.listening import check_files, listen, page_url, with_api_devices
    from actors.services.web.server import serve_for_ever
    from actors.services.web.site import Site

    guard_streams()
    if url is None:
        config = chosen_config(config_path, reads_areas=True)  # the console tests sinks
        config = with_api_devices(config, lambda line: click.echo(f"kittiwake: {line}", err=True))
        site = Site(config, partial(local_client, config), files=PageFiles(reread=dev))
    else:
        path = given_config(config_path)
        config = Config() if path is None else load_config(path, reads_areas=False)
        if config.web.login == "required":
            raise ConfigError("web.login: required needs the cluster's users, so it does not work with --url")
        site = Site(config, partial(remote_client, config, url), local=False, files=PageFiles(reread=dev))
        site.connect()  # fail early on an invalid URL or a missing file
    check_files(config)

    async def serve() -> None:
        with reporting_load(config, f"web {listener.getsockname()[1]}") if site.local else nullcontext():
            await serve_for_ever(site, listener)

    with listen(config.web if port is None else replace(config.web, port=port)) as listener:
        address = page_url(config, listener)
        click.echo(address)
        if site.local:
            click.echo("\n".join(address_lines(config, address)), err=True)
        try:
            run(lambda _: serve(), fast=True)
        except Interrupted:
            click.echo("kittiwake: down", err=True)


def _console_key(config: Config, *, replaces: bool) -> str:
    from actors.services.web.console.key import new_key, read_key

    if replaces and (config.store.url is not None or config.directory.is_dir()):
        return new_key(config)
    if (key := read_key(config)) is None:
        place = config.directory if config.store.url is None else "the store"
        raise CommandFailure(f"no console key can be read from {place}; `kittiwake up` or `kittiwake web` creates it")
    return key
