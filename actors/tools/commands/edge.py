"""`kittiwake edge`: runs a complete broker in one process, and inspects its uplink and privacy rules."""

import asyncio
import contextlib
import sys
import time
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec
from click.core import ParameterSource
from msgspec.structs import replace

from actors.broker.process.garbage import tune_collector
from actors.broker.process.logs import Info, announce, logging_to_stderr, report
from actors.broker.process.streams import guard_streams, print_first
from actors.broker.startup.run_files import listed_directories, running, running_at
from actors.broker.startup.services import notify_ready
from actors.tools.commands.choosing import check_running_directory, chosen_config, given_config, named
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import CommandFailure, Interrupted
from actors.tools.commands.filter_argument import show_remark
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from cluster.config import LOCAL_OUTPUT, Config, OutputSettings, load_config
from cluster.errors import KittiwakeError
from cluster.health.verdict import SLOWED, Fault, certificate_faults, faults_in, faults_of, verdict_lines, warnings_in
from cluster.helpers.files import exists
from cluster.helpers.quantities import plural
from cluster.helpers.text_files import EncodingError, decode_line
from cluster.uplink.settings import BrokerSettings

if TYPE_CHECKING:
    from actors.broker.edge.site import LocalUplink
    from actors.broker.startup.run_files import ConfigFile
    from cluster.uplink.reading import Reading


max_cut_option = click.option(
    "--max-cut",
    type=DurationType(),
    default="1h",
    show_default=True,
    callback=lambda ctx, _, value: None if ctx.get_parameter_source("max_cut") is ParameterSource.DEFAULT else value,
    help="The longest outage that counts as healthy. Unless this is given, waiting readings limit it to a minute.",
)
retry_option = click.option(
    "--retry", is_flag=True, help="Queue them again, for example after the user's role has been changed."
)


class RunsByDefault(click.Group):
    """A group whose arguments go to its command `run`, unless they begin with another command's name."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_named = bool(args) and args[0] in (*self.commands, *ctx.help_option_names)
        return super().parse_args(ctx, args if is_named or ctx.resilient_parsing else ["run", *args])


@click.group(cls=RunsByDefault, short_help="Run a broker in one process, for a gateway.")
def edge() -> None:
    """Run a complete broker in one process, without Ray, and optionally forward its readings to a cluster.

    Without a command, this is `kittiwake edge run`, whose help lists the options.

    \b
    kittiwake edge                                          a broker for this machine
    kittiwake edge --upstream kittiwake://city:7400         also forward the readings that are wanted there
    kittiwake edge edge.yaml                                with privacy rules; see `kittiwake config show edge`
    kittiwake edge status
    """


@edge.command("run", short_help="Run the broker. This is the default.")
@click.argument("file", required=False)
@click.option("--config", "config_path", metavar="FILE", help="The same as the argument FILE.")
@click.option("--port", type=click.IntRange(0, 65535), metavar="PORT", help="Client port; 0 picks a free port.")
@click.option("--directory", type=click.Path(file_okay=False), metavar="DIRECTORY", help="Data directory.")
@click.option(
    "--fresh",
    is_flag=True,
    help="Discard the durable sessions, the retained messages and the conditions that were defined at run time. The "
    "outbox is kept.",
)
@click.option("--upstream", "url", metavar="URL", help="The cluster to which readings are forwarded.")
@click.option("--user", metavar="NAME", help="User name for the login upstream.")
@click.option("--password-file", type=click.Path(dir_okay=False), help="A file with that user's secret.")
@click.option("--ca", type=click.Path(dir_okay=False), help="For kittiwakes://: the CA certificates to trust.")
@click.option("--prefix", metavar="TEXT", help="Topic levels to put before each topic that leaves, such as house-7/.")
def run_edge(
    file: str | None,
    config_path: str | None,
    port: int | None,
    directory: str | None,
    fresh: bool,
    prefix: str | None,
    **upstream: Any,
) -> None:
    """Run the broker until SIGINT (Ctrl-C) or SIGTERM. It resumes from the data directory, as `kittiwake up` does.

    FILE is a cluster's configuration, which may also have the keys upstream, prefix, outbox, down and privacy. The
    options override it. KITTIWAKE_CONFIG is the default for FILE. SIGHUP applies a changed FILE, as `kittiwake reload`
    does.

    When clients can connect, the broker's URL is printed to stdout. If the broker hangs for about a minute while its
    disk works, it exits, so that a service manager restarts it.
    """
    from actors.broker.edge.settings import load_edge_settings
    from actors.broker.edge.site import LocalUplink
    from actors.tools.commands.broker import list_as_starting, placed, started_file
    from actors.tools.lifecycle.reloading import ignoring_hangups

    guard_streams()
    if file is not None and config_path is not None:
        raise click.UsageError("FILE and --config both name the configuration: give only one")
    path = given_config(file or config_path)
    loaded = Config() if path is None else load_config(path, checks_location=directory is None, remark=show_remark)
    config = placed(loaded, path, port, directory)
    if directory is None:
        check_running_directory(config, path)
    if config.pipeline is not None and config.output == LOCAL_OUTPUT and find_spec("pyarrow") is None:
        config = replace(config, output=OutputSettings())  # serve anyway; the pipeline reports the missing extra
    click.get_current_context().with_resource(logging_to_stderr(config.log))
    settings = load_edge_settings(path)
    if given := {key: value for key, value in upstream.items() if value is not None}:
        if settings.upstream is None and "url" not in given:
            raise click.UsageError("--user, --password-file and --ca need --upstream")
        settings = replace(settings, upstream=replace(settings.upstream or BrokerSettings(""), **given))
    site = LocalUplink(config, settings if prefix is None else replace(settings, prefix=prefix), path)
    list_as_starting(config)
    try:
        with ignoring_hangups():
            run(lambda _: _serve(site, fresh, started_file(site, path)), fast=True)
    except Interrupted:
        report(Info("down"))


async def _serve(site: LocalUplink, fresh: bool, file: ConfigFile) -> None:
    from actors.broker.clients.erasures import resuming_erasures
    from actors.broker.edge.broker import single_process_broker
    from actors.broker.edge.watchdog import watch_for_hang
    from actors.services.pipeline.supervisor import supervised_pipeline
    from actors.services.sinks.supervisor import running_sinks
    from actors.tools.commands.broker import access_warnings, prepare_start, short_path
    from actors.tools.commands.config_warnings import start_warnings
    from actors.tools.commands.status import mqtt_line
    from actors.tools.lifecycle.reloading import reloading
    from actors.tools.lifecycle.service_files import ServiceFiles

    config = site.config
    async with contextlib.AsyncExitStack() as stack:
        started = single_process_broker(
            config,
            fresh=fresh,
            report=report,
            more_series=site.series,
            awaited=site.receivers,
            prepare=partial(prepare_start, config, file.path, fresh),
        )
        broker = await stack.enter_async_context(started)
        broker.service_files = ServiceFiles().needed
        await stack.enter_async_context(site.running(report))
        await stack.enter_async_context(resuming_erasures(config))
        await stack.enter_async_context(running_sinks(config, report))
        await stack.enter_async_context(supervised_pipeline(config, report))
        await stack.enter_async_context(reloading(config, file, report))
        for warning in await start_warnings(site):
            report(warning)
        tune_collector()
        await asyncio.to_thread(print_first, broker.endpoints)
        ready = f"ready on {broker.url}, data in {short_path(config.directory)}; Ctrl-C ends it"
        for line in (ready, *mqtt_line(broker.mqtt_addresses, config), *access_warnings(config)):
            announce(line)
        notify_ready()
        directories = [one for one in (config.directory, config.output_folder) if one is not None]
        stack.callback(asyncio.create_task(watch_for_hang(directories)).cancel)
        await broker.serve_forever()


def _uplink_directory(config_path: str | None) -> Path:
    """Return the chosen cluster's data directory. By default, prefer the only broker that has an uplink.

    One that was killed counts if no broker runs, so that the error is about that one.
    """
    from actors.broker.edge.control import SOCKET_FILE

    found = [] if given_config(config_path) else [one.config.directory for one in running()] or listed_directories()
    edges = [directory for directory in found if exists(directory / SOCKET_FILE)]
    if len(edges) == 1 and (cluster := running_at(edges[0])) is not None:
        named(cluster.config)
    return edges[0] if len(edges) == 1 else chosen_config(config_path).directory


def _broker_findings(directory: Path) -> tuple[list[Fault], list[Fault]]:
    """Return the faults of the pipeline, and the broker's faults and warnings that keep readings from the uplink."""
    from actors.broker.clients.admin_client import read_status

    async def read(config: Config) -> tuple[list[Fault], list[Fault]]:
        try:
            status = await read_status(config)
        except KittiwakeError as error:
            if config.pipeline is not None:
                raise
            # The uplink works on while a coordinator is replaced, but one that is silent is stalled.
            is_silent = isinstance(error.__cause__, TimeoutError)
            return [Fault("broker", "latency", "stalled", str(error), "see its log")] if is_silent else [], []
        faults = faults_in(status)
        chosen = [one for one in faults if one.kind == "pipeline" or (one.kind, one.cause) == ("broker", "stalled")]
        return [*chosen, *certificate_faults(status)], [
            one for one in warnings_in(status) if one.text.startswith(SLOWED)
        ]

    broker = running_at(directory.absolute())
    return ([], []) if broker is None else run(lambda _: read(broker.config))


@edge.command(short_help="Show the uplink, the outbox and the counters.")
@cluster_option
@json_option
@max_cut_option
@click.pass_context
def status(ctx: click.Context, config_path: str | None, as_json: bool, max_cut: float | None) -> None:
    """Show the uplink of the broker on this machine. `kittiwake status` shows the broker itself.

    Exit code 1 if no uplink runs, if waiting readings have made no progress for a minute, if it has been cut for longer
    than --max-cut, if a reading was dropped or refused within a day, or if there is a problem such as a full disk or
    invalid privacy rules, if messages wait inside the broker or its overload slows many publishers for 10 seconds, or
    if the pipeline is unhealthy.
    """
    from actors.broker.edge.control import uplink_report

    directory = _uplink_directory(config_path)
    uplink = uplink_report(directory)
    faults, warnings = _broker_findings(directory)
    faults = faults_of(uplink.flows("uplink"), max_cut) + faults
    verdict = {"health": faults, "warnings": warnings}
    document = msgspec.json.format(msgspec.json.encode(msgspec.structs.asdict(uplink) | verdict))
    click.echo(document if as_json else "\n".join([*uplink.lines(), *verdict_lines(faults, warnings)]))
    ctx.exit(1 if faults else 0)


@edge.command(short_help="Print the last readings that have left.")
@cluster_option
def sent(config_path: str | None) -> None:
    """Print the last 100 readings that the running uplink has sent, as they left, as JSON lines."""
    print_readings(_uplink_directory(config_path), "sent")


@edge.command(short_help="Print or retry the readings that upstream has refused.")
@cluster_option
@retry_option
def refused(config_path: str | None, retry: bool) -> None:
    """Print the readings that upstream has refused, before the privacy rules and with the reason, as JSON lines."""
    print_readings(_uplink_directory(config_path), "retry" if retry else "refused")


def print_readings(directory: Path, request: str) -> None:
    """Print an uplink's answer to the request `sent`, `refused` or `retry`."""
    from actors.broker.edge.control import ask_uplink

    answer = ask_uplink(directory, request)
    for line in (
        [f"{plural(answer, 'reading')} queued again"] if request == "retry" else map(msgspec.json.encode, answer)
    ):
        click.echo(line)


@edge.command(short_help="Check a file, and show what would leave of a reading.")
@click.argument("file")
@click.argument("reading", required=False)
@click.option("--topic", help="Treat READING as the payload of an MQTT message with this topic.")
def check(file: str, reading: str | None, topic: str | None) -> None:
    """Check an edge's FILE, and print what its privacy rules would let leave of READING. No broker needs to run.

    READING is a JSON object, or - for one reading per line of stdin. Exit code 1 if the file has a problem.

    \b
    kittiwake edge check edge.yaml
    kittiwake edge check edge.yaml '{"kind": "air", "no2": 41.5, "name": "Ana"}'
    kittiwake edge check edge.yaml 2349 --topic home/meter/power
    """
    from actors.broker.edge.control import reading_document
    from actors.broker.edge.settings import load_edge_settings
    from actors.broker.edge.site import LocalUplink
    from actors.tools.commands.config_warnings import config_warnings
    from actors.tools.commands.restart_notes import defined_conditions
    from cluster.uplink.forms import Route, gateway_stamp
    from cluster.uplink.reading import Leaves
    from cluster.uplink.status import EXPLANATIONS

    settings = load_edge_settings(file)
    site = LocalUplink(
        load_config(file, checks_location=False),
        replace(settings, upstream=settings.upstream or BrokerSettings("localhost")),
        file,
    )
    privacy = site.rules.compiled(site.privacy_compiler(b""))
    if privacy is None or site.rules.problems():
        raise CommandFailure(site.rules.error or "\n".join(site.rules.problems()))
    for warning in config_warnings(site, defined_conditions(site.config)):
        click.echo(f"warning: {warning}", err=True)
    if reading is None:
        click.echo(f"{file} is valid")
        return
    route = Route(site.settings.prefix, stamp=gateway_stamp)
    lines = filter(bytes.strip, sys.stdin.buffer) if reading == "-" else [reading.encode(errors="surrogateescape")]
    for raw in (one for line in lines for one in _readings(site.config, line.rstrip(b"\r\n"), topic)):
        names, now_us = list(raw.attributes), raw.time_us
        outcome = route.outgoing(raw, privacy, now_us)
        assert outcome is not None, "a reading without an expiry has expired"
        if isinstance(outcome, Leaves):
            removed = [name for name in names if name not in outcome.reading.attributes]
            waits_s = round(max(outcome.not_before_us - now_us, 0) / 1e6)
            document = {"leaves": True, **reading_document(outcome.reading), "removed": removed, "waits_s": waits_s}
        else:
            document = {"leaves": False, "rule": outcome.rule, "reason": EXPLANATIONS[outcome.rule]}
        click.echo(msgspec.json.encode(document))


def _readings(config: Config, text: bytes, topic: str | None) -> list[Reading]:
    """Return the readings that the broker would make of a JSON object, or of an MQTT message with this topic."""
    from cluster.connection_point.mqtt.payload_rules import payload_reader
    from cluster.language.normal import Value
    from cluster.mqtt.topics import is_topic
    from cluster.readings.devices import with_devices
    from cluster.uplink.reading import Reading
    from cluster.wire.content import Content
    from cluster.wire.split import reading_payload

    now_us = time.time_ns() // 1000
    if topic is not None:
        if not is_topic(topic):
            raise click.BadParameter(f"{topic!r} is not a topic name", param_hint="--topic")
        reader = payload_reader(with_devices(config), time.time)
        decoded = reader.readings(topic, text)
        return [
            Reading(one, Content(payload=reading_payload(one) if len(decoded) > 1 else text), time_us=now_us)
            for one in decoded
        ]
    try:
        return [Reading(msgspec.json.decode(decode_line(text), type=dict[str, Value]), time_us=now_us)]
    except (msgspec.DecodeError, EncodingError) as error:
        raise CommandFailure(f"the reading is not a flat JSON object ({error}); --topic reads any payload") from None
