"""`kittiwake pipeline erase`: deletes the readings of devices from the matched output, the cluster and the tables."""

import math
import re
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, TextIO

import click

from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option
from actors.tools.commands.pipeline_waiting import finish
from actors.tools.commands.running import run
from cluster.config import Config
from cluster.config.pipeline import REJECTED_SUFFIX
from cluster.errors import KittiwakeError
from cluster.helpers.quantities import duration_text, plural
from cluster.messages.erasures import ErasureRequest

if TYPE_CHECKING:
    from actors.broker.storage.output_storage import OutputStorage
    from actors.services.pipeline.owning import OwnTables


@click.command(short_help="Delete the readings of devices.")
@click.argument("devices", nargs=-1, metavar="[DEVICE]...")
@click.option(
    "--from",
    "file",
    type=click.File(encoding="utf-8-sig"),
    metavar="FILE",
    help="Also erase the devices in FILE, one per line. `-` is standard input.",
)
@cluster_option
@click.option(
    "--key",
    "keys",
    multiple=True,
    help="An attribute that names DEVICE. The default is the tables' key, or without a pipeline `device_key`.",
)
def erase(devices: tuple[str, ...], file: TextIO | None, config_path: str | None, keys: tuple[str, ...]) -> None:
    """Delete what each DEVICE has sent until now from the matched output, the retained messages, the web page, the
    tables, their aggregates and PostgreSQL. The cluster needs no pipeline, and need not be running.

    DEVICE is the name in the console, and in the aggregates' column `key`. This cannot be undone. The command ends with
    a list of the places where copies remain. If a configured pipeline is not running, it starts Spark itself.

    \b
    kittiwake pipeline erase anna bo
    kittiwake pipeline erase --from leavers.txt
    """
    from actors.broker.startup.owners import check_output
    from actors.broker.storage.output_storage import open_storage
    from cluster.output.erasures import store_erasure
    from cluster.output.reader import check_there

    config = chosen_config(config_path)
    if config.output.path is None:
        raise CommandFailure("output.path is not set, so there is no matched output in which to record an erasure")
    names = _device_names(devices, file)
    request = ErasureRequest(names, keys or _default_keys(config, names), time.time_ns() // 1000)
    own_tables = _own_tables(config)
    with closing(open_storage(config)) as storage:
        check_there(storage.disk)
        check_output(config, storage.disk)
        name = store_erasure(storage.disk, request)
        count = plural(len(request.devices), "device")
        click.echo(f"the matched output no longer returns the readings of {count}")
        click.echo("erasing the other copies; after Ctrl-C, run this command again", err=True)
        report = _Report()
        _erase_in_cluster(config, storage, report)
    if own_tables is not None:
        _erase_in_tables(config, own_tables, name, request, report)
    copies = [*report.copies, *_other_copies(config, request)]
    click.echo("\n  ".join(["later readings are stored as usual; copies may remain in", *copies]))
    if report.failures:
        raise CommandFailure(f"{'; '.join(report.failures)}; fix that, and run this command again")


class _Report:
    """The remaining copies and the failures, which `pipeline erase` lists when it has finished."""

    def __init__(self) -> None:
        self.copies: list[str] = []  # each place where readings may remain, and for how long
        self.failures: list[str] = []


def _device_names(arguments: tuple[str, ...], file: TextIO | None) -> tuple[str, ...]:
    if "" in arguments:
        raise CommandFailure("DEVICE is empty")
    try:
        listed = [] if file is None else [name for line in file if (name := line.strip())]
    except UnicodeDecodeError as error:
        raise CommandFailure(f"--from: the file is not UTF-8 text: {error}") from None
    if not (names := tuple(dict.fromkeys((*arguments, *listed)))):
        raise click.UsageError("name a DEVICE, or give --from a file with at least one name")
    if invalid := [name for name in names if name != name.encode(errors="replace").decode()]:
        raise CommandFailure(f"the name {invalid[0]!a} is not UTF-8 text")
    return names


def _default_keys(config: Config, names: tuple[str, ...]) -> tuple[str, ...]:
    from actors.broker.storage.stored_users import stored_device_keys

    if (keys := config.erasure_keys) is None:
        raise CommandFailure("the tables have different keys; choose one with --key")
    compound = [name for name in names if name.count(", ") >= len(keys)]
    if compound and len(listed := stored_device_keys(config)) > len(keys):
        choices = [" ".join(f"--key {key}" for key in one) for one in (listed, keys)]
        raise CommandFailure(f"if {compound[0]!r} begins with a customer, add {choices[0]}; otherwise add {choices[1]}")
    return keys


def _own_tables(config: Config) -> OwnTables | None:
    if config.pipeline is None:
        return None
    from actors.services.pipeline.owning import OwnTables  # needs the extra `spark`

    return OwnTables(config)


def _erase_in_cluster(config: Config, storage: OutputStorage, report: _Report) -> None:
    """Have a running cluster delete its state about the devices. For a stopped one, purge the output here."""
    from actors.broker.clients.admin_client import is_stopped
    from actors.broker.clients.erasures import copy_undelivered, deliver_erasures

    try:
        copy_undelivered(config, storage.disk)  # also for a running cluster, which may stop or be replaced meanwhile
    except (KittiwakeError, OSError) as error:
        report.failures.append(f"the erasure is not recorded for the cluster's next start: {error}")
    if is_stopped(config):
        click.echo(f"kittiwake: cluster {config.name!r} is not running", err=True)
        report.copies.append("retained messages and the state of rules: until the cluster's next start")
        _purge_stopped(storage, report)
        return
    try:
        run(lambda _: deliver_erasures(config))
        click.echo("the cluster has deleted their retained messages, and their state in rules that are keyed by them")
    except (KittiwakeError, OSError) as error:
        report.failures.append(f"the retained messages and the state of rules are not deleted: {error}")
    report.copies.append(
        f"the files of the matched output: {_purge_time(config, storage)}; see `kittiwake output verify`"
    )


def _purge_time(config: Config, storage: OutputStorage) -> str:
    """Describe the longest time that the exit points need to purge the segments, as the manual states it."""
    from actors.broker.storage.output_writer import TIDY_S
    from cluster.output.purging import REMOTE_POLL_S, STEP_BYTES, STEP_SEGMENTS
    from cluster.output.reader import log_on

    segments = log_on(storage.disk).segments()
    steps = 1 + sum(one.bytes for one in segments) / STEP_BYTES + len(segments) / STEP_SEGMENTS
    waiting_s = config.output.commit_age_s + config.output.grace_s + (REMOTE_POLL_S if config.output.is_remote else 60)
    return (
        f"about {duration_text(60 * math.ceil((waiting_s + 2 * TIDY_S * steps) / 60))} at most, while the cluster runs"
    )


def _purge_stopped(storage: OutputStorage, report: _Report) -> None:
    from actors.tools.commands.output import seal_left
    from cluster.output.erasures import unpurged_paths
    from cluster.output.manifest import slots_in

    seal_left(storage)
    remaining = []
    for slot in slots_in(storage.disk):
        while paths := unpurged_paths(storage.disk, slot):
            if not storage.purge(slot):
                break
        remaining += paths
    if remaining:
        files = f"{plural(len(remaining), 'file')} of the matched output, such as {remaining[0]}"
        report.copies.append(f"{files}: until an exit point can rewrite them; see `kittiwake output verify`")
    else:
        click.echo("their readings have left the files of the matched output")


def _erase_in_tables(config: Config, own: OwnTables, name: str, request: ErasureRequest, report: _Report) -> None:
    from actors.services.pipeline.places import settings_of

    unhandled = {folder for folder in own.lake.names("") if folder[0] not in "_."}  # the tables not erased so far
    for table in settings_of(config).tables:
        try:
            own.check(table)
            finish(config, table)
            unhandled -= _report_table(config, own, table, name, report)
        except (CommandFailure, KittiwakeError) as error:
            report.failures.append(f"table {table}: {str(error).removeprefix(f'table {table} ')}")
    report.copies += [
        f"aggregates of expired rows, in a table whose key is not {', '.join(request.keys)}: until they expire",
        "files that other programs wrote into these tables: until you run VACUUM",
        *(f"{one}, in the lake and in PostgreSQL: not erased" for one in sorted(unhandled)),
    ]


def _report_table(config: Config, own: OwnTables, table: str, name: str, report: _Report) -> set[str]:
    """Print what the request `name` has erased in a table, update PostgreSQL, and return the affected tables."""
    from actors.services.pipeline.places import settings_of
    from cluster.spark.pipeline import delta, erasing
    from cluster.spark.retention import RETENTIONS

    settings, open_table = settings_of(config), partial(delta.Table, own.lake)
    aggregates = erasing.aggregates_of(open_table, table)
    family = [one for one in (open_table(table), open_table(table + REJECTED_SUFFIX), *aggregates) if one.refresh()]
    applied = family[0].state.erased.get(name) if family else None
    line = f"table {table}: erased {plural(applied.rows if applied else 0, 'row')}"
    if applied and applied.absent:
        more = " and perhaps more" if len(applied.absent) == erasing.ABSENT_MAX else ""
        line += f"; it had none of {', '.join(map(repr, applied.absent))}{more}"
    click.echo(line)
    for one in family:
        retention = one.delta.metadata().configuration.get(RETENTIONS[0], "1 week").removeprefix("interval ")
        retention = re.sub(r"^(1 \w+)s$", r"\1", retention)  # Delta's form is "1 hours"
        report.copies.append(f"old versions of {one.name}: {retention} and 10 minutes, if the pipeline runs")
    for one in aggregates if settings.postgres else ():
        from actors.services.pipeline.postgres import PostgresCopy

        with closing(PostgresCopy(config)) as copy:
            copy.send(one.name, only_known=one.name.rpartition("_")[2] not in settings.tables[table].every)
        click.echo(f"{one.name} in PostgreSQL is up to date")
    return {one.name for one in family}


def _other_copies(config: Config, request: ErasureRequest) -> Iterator[str]:
    if (station := config.web.readings.station) not in request.keys:
        yield f"the map's history, if the readings also have `{station}`: until you delete the folder `history`"
    yield "queues of sessions, outboxes and dead letters: until they are delivered or expire"
    yield "rules that combine devices: until the readings leave their windows"
    yield f"rules whose key lacks {' or '.join(request.keys)}: until you run `kittiwake condition retire`"
    yield "backups from before now, the copy for a rollback, and versions of an S3 bucket: until you delete them"
    yield "whatever sinks, subscribers, gateways, linked brokers and your own jobs have received: until you delete it"
    yield "the devices' names stay in the matched output's requests, to keep these readings out"
