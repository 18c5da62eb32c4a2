"""`kittiwake output`: lists, verifies, tails and compacts the Parquet log of matched publications."""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec
from click.core import ParameterSource
from msgspec.structs import replace

from actors.broker.monitoring.text_table import table
from actors.broker.storage.database import StoreUnavailable
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.duration import DurationType
from actors.tools.commands.failures import CommandFailure, show_filter_error
from actors.tools.commands.filter_argument import expand_area_files
from actors.tools.commands.options import cluster_option
from cluster.config import Config, StoreSettings
from cluster.errors import ConfigError, FilterError
from cluster.helpers.quantities import plural, size_text
from cluster.language import parse
from cluster.language.replay_clauses import past_of, time_us
from cluster.wire.content import payload_fields

if TYPE_CHECKING:
    import pyarrow as pa

    from actors.broker.storage.output_storage import OutputStorage
    from cluster.output.adopting import Adopted

FOLLOW_S = 0.5


def config_for(place: str | None, config_path: str | None) -> Config:
    """Return the selected cluster's configuration, with `place` as its `output.path` if one is given."""
    return _with_output(chosen_config(config_path, surely=place is None), place)


def _with_output(config: Config, place: str | None) -> Config:
    """The cluster's store applies only to its own output, and its S3 settings only to its own bucket."""
    from actors.broker.storage.output_storage import output_location

    configured = config.output.path
    if place is None:
        if configured is None:
            raise ConfigError("output.path: is not set, and no folder was given: there is no matched output to look at")
        return config
    place = place if "://" in place else str(Path(place).expanduser().absolute())
    if configured is not None and place.rstrip("/") == output_location(config).partition("?")[0].rstrip("/"):
        return config
    output = replace(config.output, path=place)
    if "?" in place or place.split("/")[:3] != (configured or "").split("/")[:3]:  # own settings, or another bucket
        output = replace(output, endpoint=None, region=None, credentials_file=None)
    return replace(config, output=output, store=StoreSettings())


def storage_of(place: str | None, config_path: str | None) -> closing[OutputStorage]:
    from actors.broker.storage.output_storage import open_named

    cluster = chosen_config(config_path, surely=place is None)
    return closing(open_named(_with_output(cluster, place), cluster))


def seal_left(storage: OutputStorage) -> None:
    """Convert the rows that a stopped cluster left in write-ahead files to Parquet, and report the result."""
    try:
        report_sealed(storage.seal_ended())
    except StoreUnavailable as error:
        click.echo(f"kittiwake: rows that wait to be sealed are not read: {error}", err=True)


def warn_of_unlisted(storage: OutputStorage) -> None:
    from cluster.output.continuity import check_manifests
    from cluster.output.errors import OutputError

    try:
        check_manifests(storage.disk, None)
    except OutputError as error:
        click.echo(f"warning: {error}", err=True)


def report_sealed(done: Adopted) -> None:
    if done.rows:
        click.echo(f"kittiwake: sealed {plural(done.rows, 'row')} that a cluster has left", err=True)
    for slot, reason in done.failed.items():
        click.echo(f"kittiwake: slot {slot}: rows that wait to be sealed are not read: {reason}", err=True)


place_argument = click.argument("place", required=False, metavar="[FOLDER|URI]")


@click.group(short_help="List, verify and compact the matched output.")
def output() -> None:
    """Inspect and maintain the matched output.

    Each command takes a folder or URI. The default is output.path of the cluster's configuration.

    \b
    kittiwake output ls
    kittiwake output tail --follow ~/.local/state/kittiwake/local/output
    kittiwake output tail --filter 'truck == "T7"' --since 24h
    kittiwake output verify --config cluster.yaml
    """


@output.command("ls")
@place_argument
@cluster_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per segment.")
@click.option("--paths", is_flag=True, help="Print only each segment's full path or URI, for other Parquet readers.")
def list_segments(place: str | None, config_path: str | None, as_json: bool, paths: bool) -> None:
    """List the committed segments, by slot and offset."""
    from actors.broker.storage.output_storage import output_location
    from cluster.output.reader import log_on

    if as_json and paths:
        raise click.UsageError("--json and --paths exclude each other")
    config = config_for(place, config_path)
    with storage_of(place, config_path) as storage:
        log = log_on(storage.disk)
        warn_of_unlisted(storage)
    segments = log.segments()
    if paths:
        root = output_location(config)
        root = root.partition("?")[0] if "://" in root else root
        for segment in segments:
            click.echo(f"{root.rstrip('/')}/{segment.path}")
        return
    if as_json:
        for segment in segments:
            click.echo(msgspec.json.encode(segment))
        return
    rows = [
        (
            str(segment.slot),
            f"{segment.first:,}",
            f"{segment.last:,}",
            f"{segment.rows:,}",
            size_text(segment.bytes),
            segment.path,
        )
        for segment in segments
    ]
    click.echo(table([("slot", "first", "last", "rows", "size", "segment"), *rows]))
    for slot, offsets in log.slots().items():
        click.echo(f"slot {slot}: offsets {offsets.first:,} up to before {offsets.next:,}")


@output.command(short_help="Read every segment and check it.")
@place_argument
@cluster_option
@click.pass_context
def verify(ctx: click.Context, place: str | None, config_path: str | None) -> None:
    """Check every segment for bad checksums, gaps in the offsets and duplicate publications.

    Exit code 1 if there are problems. A note is no loss: it names unsealed rows, a torn write or an unlisted file.
    """
    from cluster.output.reader import check_there
    from cluster.output.verify import verify as verified

    with storage_of(place, config_path) as storage:
        check_there(storage.disk)
        found = verified(storage.disk, storage.write_ahead)
    for finding in found.findings:
        click.echo(str(finding))
    click.echo(
        f"{plural(found.rows, 'row')} in {plural(found.segments, 'segment')}, {plural(len(found.problems), 'problem')}"
    )
    if found.problems:
        ctx.exit(1)


@output.command()
@place_argument
@cluster_option
@click.option(
    "-n",
    "--rows",
    "count",
    type=click.IntRange(min=0),
    default=10,
    show_default=True,
    help="Rows to show per slot. With --since, all rows unless this option is given.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing newly committed rows until interrupted.")
@click.option(
    "--filter",
    "text",
    metavar="FILTER",
    callback=expand_area_files,
    help="Show only the rows that a subscription with this filter would receive. Rules are not supported.",
)
@click.option(
    "--since",
    metavar="TIME",
    help="Show only the rows accepted from this time on: a duration such as 24h, or a time such as "
    "2025-06-01T08:00Z (UTC without a zone).",
)
def tail(
    place: str | None, config_path: str | None, count: int | None, follow: bool, text: str | None, since: str | None
) -> None:
    """Print the last rows of each slot as JSON lines. Rows that a stopped cluster left unsealed are sealed first."""
    from cluster.output.reader import log_on
    from cluster.output.subscribed import Selection

    try:
        filter = None if text is None else parse(text)
    except FilterError as error:
        raise CommandFailure(show_filter_error(text or "", error)) from error
    past = past_of(since)
    with storage_of(place, config_path) as storage:
        seal_left(storage)
        log = log_on(storage.disk)
        warn_of_unlisted(storage)
    selection = Selection(log, filter, 0 if past is None else time_us(past.since, time.time_ns() // 1000))
    if past is not None and click.get_current_context().get_parameter_source("count") is ParameterSource.DEFAULT:
        count = None
    next_offsets = {slot: selection.start_of_last(slot, count) for slot in log.slots()}
    while True:
        for slot, offsets in log.slots().items():
            for line in _lines(selection.rows(slot, max(next_offsets.get(slot, 0), offsets.first), offsets.next)):
                click.echo(line)
            next_offsets[slot] = offsets.next
        if not follow:
            return
        sys.stdout.flush()
        time.sleep(FOLLOW_S)
        log.refresh()


def _lines(batches: Iterator[pa.RecordBatch]) -> Iterator[str]:
    from cluster.output.payloads import original_payload
    from cluster.output.rows import attributes_of

    for rows in batches:
        for row in rows.to_pylist():
            shown = {
                "slot": row["slot"],
                "offset": row["offset"],
                "epoch": row["epoch"],
                "publisher": row["publisher"],
                "instance": int(row["instance"]),
                "sequence": row["sequence"],
                **{
                    name: None if row[name] is None else row[name].isoformat(timespec="microseconds")
                    for name in ("time_published", "time_accepted", "time_released")
                },
                "attributes": attributes_of(row),
                **payload_fields(original_payload(row["strings"])),
                "subscriptions": row["subscriptions"],
                "clients": row["clients"],
            }
            yield json.dumps(shown, ensure_ascii=False)


@output.command(short_help="Seal leftover rows and merge small segments.")
@place_argument
@cluster_option
@click.option("--grace", type=DurationType(), metavar="DURATION", default=0.0, help="How long to keep replaced files.")
@click.pass_context
def compact(ctx: click.Context, place: str | None, config_path: str | None, grace: float) -> None:
    """Seal leftover rows and merge small segments, in slots that no running cluster writes to.

    Running exit points compact their own slots. A plain Parquet reader that runs at the same time may miss a replaced
    file; Kittiwake's own readers find the rows in the merged segment. For a log at a URI, a slot whose cluster is
    running or has crashed is refused, unless --config names that cluster.
    """
    from cluster.output.reader import check_there

    config = config_for(place, config_path)
    with storage_of(place, config_path) as storage:
        check_there(storage.disk)
        compacted = storage.compact(config.output.compact_below_bytes, config.output.compact_to_bytes, grace)
    failed = False
    for slot, done in compacted.items():
        click.echo(f"slot {slot}: {done.text}")
        failed |= done.failed
    if failed:
        ctx.exit(1)
