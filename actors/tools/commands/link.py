"""`kittiwake link`: forwards readings to another cluster, or to or from another MQTT broker."""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from actors.broker.monitoring.exporter import Exporter
from actors.broker.process.logs import Info, logging_to_stderr, report
from actors.broker.process.streams import guard_streams
from actors.tools.commands.choosing import chosen_url, clusters_at
from actors.tools.commands.duration import DurationType
from actors.tools.commands.edge import RunsByDefault, max_cut_option, print_readings, retry_option
from actors.tools.commands.failures import CommandFailure, Interrupted
from actors.tools.commands.options import json_option
from actors.tools.commands.running import run
from cluster.config import Config, load_config
from cluster.config.logs import LogSettings
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.errors import FilterError
from cluster.health.verdict import faults_of, verdict_lines
from cluster.language import Filter, parse
from cluster.links.directions import LinkOptions
from cluster.readings.devices import with_devices
from cluster.uplink.settings import BrokerSettings, OutboxSettings

if TYPE_CHECKING:
    from actors.services.links.running import LinkSettings

LOGIN_OPTIONS = {
    "user": "User name",
    "password_file": "A file with the secret",
    "ca": "The CA certificates to trust",
    "certificate": "A client certificate",
    "key": "The private key of the client certificate",
}
MQTT_VERSIONS = {"5": 5, "3.1.1": 4}
_FILE = click.Path(exists=True, dir_okay=False)


def _login_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add --user, --ca and the others for the destination, and the same with --from- for the source."""
    for side, flag, end in (("from", "--from-", "source"), ("to", "--", "destination")):
        for key, text in reversed(LOGIN_OPTIONS.items()):
            kind = click.STRING if key == "user" else _FILE
            option = click.option(
                flag + key.replace("_", "-"), f"{side}_{key}", type=kind, help=f"{text} at the {end}."
            )
            command = option(command)
    return command


def _parsed_filter(ctx: click.Context, param: click.Parameter, text: str | None) -> Filter | None:
    try:
        return None if text is None else parse(text)
    except FilterError as error:
        raise click.BadParameter(str(error), ctx, param) from error


@click.group(cls=RunsByDefault, short_help="Forward readings to another cluster or MQTT broker.")
def link() -> None:
    """Forward the readings that another cluster wants, or topics to and from another MQTT broker.

    Without a command, this is `kittiwake link run`, whose help lists the options.

    \b
    kittiwake link --to kittiwakes://valencia.example:7400 --user madrid --password-file madrid.secret
    kittiwake link --to mqtt://127.0.0.1:1884 --filter 'no2 > 40'
    kittiwake link --from mqtt://127.0.0.1:1884 --topic 'sensors/#' --back-topic 'commands/#'
    kittiwake link status
    """


@link.command("run", short_help="Run a link. This is the default.")
@click.option("--from", "from_url", metavar="URL", help="The source. Default: the cluster on this machine.")
@click.option("--to", "to_url", metavar="URL", help="The destination. Default: the cluster on this machine.")
@_login_options
@click.option("--filter", metavar="FILTER", callback=_parsed_filter, help="Forward only readings that match.")
@click.option("--topic", "topics", multiple=True, metavar="TOPICS", help="Forward only these MQTT topics. Repeatable.")
@click.option(
    "--back-topic",
    "back_topics",
    multiple=True,
    metavar="TOPICS",
    help="With an MQTT broker: also forward these topics from the destination to the source. Repeatable.",
)
@click.option(
    "--retained",
    metavar="FILTER",
    callback=_parsed_filter,
    help="Between clusters: forward the retained readings that match even if nobody wants them, and retain them there.",
)
@click.option("--all", "sends_all", is_flag=True, help="Between clusters: forward readings even if nobody wants them.")
@click.option(
    "--wanted",
    "only_wanted",
    is_flag=True,
    help="Between clusters: forward only what subscribers want, even if the destination stores every reading.",
)
@click.option("--prefix", default="", metavar="TEXT", help="Topic levels to put before each topic, such as madrid/.")
@click.option("--remove-prefix", default="", metavar="TEXT", help="Topic levels to remove, before --prefix is added.")
@click.option("--client-id", default="", help="For mqtt://: the client id. For --back-topic, -back is appended to it.")
@click.option("--rules", type=_FILE, help="A YAML file whose section `privacy` decides what may leave the source.")
@click.option("--payload-rules", type=_FILE, help="A cluster's YAML file, whose `mqtt` section decodes the payloads.")
@click.option(
    "--mqtt-version", type=click.Choice(list(MQTT_VERSIONS)), default="5", show_default=True, help="For mqtt://."
)
@click.option("--name", default="", help="A lasting name for the other end. Default: its host and port.")
@click.option("--directory", type=click.Path(file_okay=False), help="The folder for the outbox. Default: one per link.")
@click.option("--outbox-bytes", default="1GB", show_default=True, metavar="SIZE", help="The outbox's size limit.")
@click.option("--outbox-age", type=DurationType(), default="30d", show_default=True, help="The outbox's age limit.")
@click.option(
    "--full",
    type=click.Choice(["drop_oldest", "block"]),
    default="drop_oldest",
    show_default=True,
    help="Whether a full outbox drops readings, or makes the source's publishers wait.",
)
@click.option(
    "--session-expiry",
    type=DurationType(),
    default="30d",
    show_default=True,
    help="How long the source keeps collecting for a link that is not running.",
)
@click.option("--metrics-port", type=click.IntRange(0, 65535), help="Serve Prometheus metrics on this loopback port.")
@click.option(
    "--log-format", type=click.Choice(["text", "json"]), default="text", show_default=True, help="For stderr."
)
def run_link(from_url: str | None, to_url: str | None, metrics_port: int | None, **given: Any) -> None:
    """Run a link until SIGINT (Ctrl-C) or SIGTERM. Started again with the same addresses, it resumes without loss.

    An address begins with kittiwake:// or mqtt://, or with kittiwakes:// or mqtts:// for TLS. Run the link at the site
    whose readings it sends. For both directions between two clusters, each site runs one link.
    """
    from actors.services.links.running import LinkSettings

    guard_streams()
    if from_url is None and to_url is None:
        raise click.UsageError("give --to URL, --from URL, or both")
    source, destination = (
        BrokerSettings(url or chosen_url(), **{key: given[f"{side}_{key}"] for key in LOGIN_OPTIONS})
        for side, url in (("from", from_url), ("to", to_url))
    )
    if not 1 <= given["session_expiry"] < 1 << 31:
        raise click.BadParameter("expected 1 s to 68 years", param_hint="--session-expiry")
    try:
        outbox = OutboxSettings(bytes=given["outbox_bytes"], age=given["outbox_age"], full=given["full"])
    except ValueError as error:
        raise click.UsageError(f"--outbox-{error}") from error
    options = LinkOptions(
        **{key: given[key] for key in ("filter", "topics", "back_topics", "retained", "sends_all", "client_id")},
        only_wanted=given["only_wanted"],
        prefix=given["prefix"] and given["prefix"].removesuffix("/") + "/",
        removed_prefix=given["remove_prefix"] and given["remove_prefix"].removesuffix("/") + "/",
        mqtt_version=MQTT_VERSIONS[given["mqtt_version"]],
        session_s=int(given["session_expiry"]),
    )
    payloads = given["payload_rules"] and payload_reader(
        with_devices(load_config(given["payload_rules"], reads_areas=False, checks_location=False))
    )
    directory, rules = (given[key] and Path(given[key]).absolute() for key in ("directory", "rules"))
    settings = LinkSettings(source, destination, options, outbox, payloads, given["name"], directory, rules)
    click.get_current_context().with_resource(logging_to_stderr(LogSettings(format=given["log_format"])))
    with contextlib.suppress(Interrupted):
        run(lambda _: _serve(settings, metrics_port), fast=True)


async def _serve(settings: LinkSettings, metrics_port: int | None) -> None:
    from actors.broker.clients.service_load import reporting_load
    from actors.services.links.running import running_link

    async with contextlib.AsyncExitStack() as stack:
        running = await stack.enter_async_context(running_link(settings, report))
        if metrics_port is not None:
            metrics = Config().metrics
            exporter = Exporter(metrics, running.series, host=metrics.host, port=metrics_port)
            stack.callback(exporter.close)
            report(Info(f"metrics at http://{exporter.address}/metrics"))
        await running.subscribed()
        status = running.status()
        for cluster in clusters_at(settings.source.url, settings.destination.url):
            stack.enter_context(reporting_load(cluster.config, f"link {running.directory.name}"))
        report(
            Info(f"forwarding from {status.name} to {status.destination}, data in {running.directory}; Ctrl-C ends it")
        )
        await asyncio.Future()


def _directories(directory: str | None) -> list[Path]:
    """Return the given directory, or those of the links that run with their default directory or were killed."""
    from actors.broker.edge.control import SOCKET_FILE
    from actors.services.links.health import links_directory

    found = [Path(directory)] if directory else sorted(one.parent for one in links_directory().glob(f"*/{SOCKET_FILE}"))
    if not found:
        raise CommandFailure(f"no link runs with data in {links_directory()}; for another place, name its DIRECTORY")
    return found


def _only(directory: str | None) -> Path:
    first, *others = found = _directories(directory)
    if others:
        raise CommandFailure("several links run; name one DIRECTORY:" + "".join(f"\n  {one}" for one in found))
    return first


@link.command(short_help="Show the connections, outboxes and counters.")
@click.argument("directory", required=False)
@json_option
@max_cut_option
@click.pass_context
def status(ctx: click.Context, directory: str | None, as_json: bool, max_cut: float | None) -> None:
    """Show the link with data in DIRECTORY, or all links of this user that have the default directory.

    Exit code 1 if a link does not run, has made no progress with waiting readings for a minute, has been cut for longer
    than --max-cut, has lost a reading within a day, or has a problem such as a full disk.
    """
    from actors.broker.edge.control import NoUplink, uplink_report

    documents: dict[str, dict[str, Any] | None] = {}
    texts = []
    for folder in _directories(directory):
        try:
            uplink = uplink_report(folder)
        except NoUplink:
            documents[str(folder)], lines = None, ["not running"]
        else:
            faults = faults_of(uplink.flows("link"), max_cut)
            documents[str(folder)] = msgspec.structs.asdict(uplink) | {"health": faults}
            lines = [*uplink.lines(), *verdict_lines(faults)]
        texts.append("\n".join([f"{folder}:", *lines]))
    click.echo(msgspec.json.format(msgspec.json.encode(documents)) if as_json else "\n\n".join(texts))
    ctx.exit(0 if all(document and not document["health"] for document in documents.values()) else 1)


@link.command(short_help="Print the last readings that have left.")
@click.argument("directory", required=False)
def sent(directory: str | None) -> None:
    """Print the last 100 readings that the running link has sent, as they left, as JSON lines."""
    print_readings(_only(directory), "sent")


@link.command(short_help="Print or retry the readings that the destination has refused.")
@click.argument("directory", required=False)
@retry_option
def refused(directory: str | None, retry: bool) -> None:
    """Print the readings that the destination has refused, with the reason, as JSON lines."""
    print_readings(_only(directory), "retry" if retry else "refused")
