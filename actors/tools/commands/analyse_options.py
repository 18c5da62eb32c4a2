"""Options shared by the `kittiwake analyse` jobs, and their conversion to job settings."""

import json
from typing import IO, TYPE_CHECKING, Any

import click

from actors.broker.monitoring.status_text import change_of
from actors.tools.commands.duration import WholeSeconds
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.filter_argument import expand_area_files
from actors.tools.commands.options import cluster_option, options
from cluster.helpers.text_files import EncodingError, decode_text
from cluster.messages.documents import OperationStatus

if TYPE_CHECKING:
    from cluster.config import Config
    from cluster.readings.reading import ReadingColumns
    from cluster.spark.jobs.running import Input


input_options = options(
    click.option("--input", "source", metavar="OUT", help="The output's folder or URI. Default: output.path."),
    cluster_option,
    click.option(
        "--to",
        "folder",
        required=True,
        type=click.Path(file_okay=False),
        metavar="DIR",
        help="Folder for the results.",
    ),
    click.option(
        "--format",
        type=click.Choice(["kittiwake", "parquet"]),
        default="kittiwake",
        show_default=True,
        help="parquet: any Parquet files with the columns of the output.",
    ),
    click.option(
        "--filter",
        metavar="FILTER",
        callback=expand_area_files,
        help="Use only the publications that match this filter.",
    ),
    click.option(
        "--memory", default="2g", show_default=True, metavar="SIZE", help="Spark's memory, such as 512m or 4g."
    ),
    click.option(
        "--skip-lost", is_flag=True, help="Continue after rows that retention has deleted or that are damaged."
    ),
)

follow_options = options(
    click.option("--follow", is_flag=True, help="Keep processing new rows until Ctrl-C."),
    click.option("--until-caught-up", is_flag=True, help="Like --follow, but stop after the existing rows."),
    click.option(
        "--trigger", type=WholeSeconds(), default="2s", show_default=True, help="Time between the starts of batches."
    ),
    click.option(
        "--batch-rows", type=click.IntRange(min=1), default=500_000, show_default=True, help="Maximum batch size."
    ),
    click.option(
        "--watermark",
        type=WholeSeconds(),
        default="2h",
        show_default=True,
        help="Maximum lateness of a reading's time.",
    ),
)

reading_options = options(
    click.option(
        "--timezone",
        metavar="ZONE",
        help="Time zone for days, hours and times without a zone. Default: the cluster's, or UTC.",
    ),
    click.option(
        "--stamps",
        type=click.Choice(["end", "start"]),
        help="Whether a reading's time marks the start or the end of its measuring interval. "
        "Default: the cluster's, or end.",
    ),
    click.option(
        "--station",
        "keys",
        multiple=True,
        metavar="NAME",
        help="The attribute that names the station. Repeat it for several. Default: device_key, or station.",
    ),
    click.option(
        "--quantity",
        metavar="NAME",
        help="The attribute that names the measured quantity. If it is missing, each numeric attribute is a reading. "
        "Default: the cluster's, or quantity.",
    ),
    click.option(
        "--time",
        metavar="NAME",
        help="The attribute with a reading's time: seconds or milliseconds since 1970, or as 2026-03-01T12:00:00Z. "
        "Default: the cluster's, or time.",
    ),
    click.option("--time-published", is_flag=True, help="Date a reading without a time by its publisher's clock."),
    click.option("--zone-names", is_flag=True, help="Accept a time that ends with a zone's name, such as CET."),
    click.option(
        "--ahead",
        "ahead_s",
        type=WholeSeconds(),
        default="1h",
        show_default=True,
        help="How far a reading's time may be ahead of its acceptance time before it counts as a clock error.",
    ),
)


def input_of(given: dict[str, Any], batch_rows: int | None) -> Input:
    """Build the job's Input from the command-line options in `given`, and remove those options from it.

    `batch_rows` is the maximum number of rows in a streaming batch.
    """
    from cluster.language import parse
    from cluster.spark.jobs.running import Input

    chosen: dict[str, str] = {}
    kind, text = given.pop("format"), given.pop("filter")
    if text is not None:
        if kind != "kittiwake":
            raise click.UsageError("--filter needs --format kittiwake")
        parse(text)  # report a bad filter before Spark starts
        chosen["filter"] = text
    if given.pop("skip_lost") and kind == "kittiwake":
        chosen["failOnDataLoss"] = "false"
    if batch_rows is not None and kind == "kittiwake":
        chosen["maxOffsetsPerTrigger"] = str(batch_rows)
    return Input(path=_locate(given.pop("source"), given.pop("config_path"), kind), format=kind, options=chosen)


def _locate(place: str | None, config_path: str | None, kind: str) -> str:
    """Return the input's path or URI, with the selected cluster's S3 settings.

    If the input is the output of a cluster with a store, rows that the stopped cluster left there are made readable.
    """
    from actors.broker.storage.output_storage import output_location
    from actors.tools.commands.output import config_for, seal_left, storage_of

    if place is not None and config_path is None and not place.startswith("s3://"):
        return place
    config = config_for(place, config_path)
    with storage_of(place, config_path) as storage:
        seal_left(storage)
    return place if place is not None and kind != "kittiwake" else output_location(config)


def _config_of(place: str | None, config_path: str | None) -> Config:
    """Return the configuration of the selected cluster. A folder alone selects none, and gives the defaults."""
    from actors.tools.commands.output import config_for
    from cluster.config import Config

    return Config() if place is not None and config_path is None else config_for(place, config_path)


def noun_of(place: str | None, config_path: str | None) -> tuple[str, str]:
    """Return the map's word for a station, in the singular and the plural."""
    nouns = _config_of(place, config_path).web.noun
    one, many = nouns.get("en") or next(iter(nouns.values()), ["station", "stations"])
    return one, many


def columns_of(given: dict[str, Any]) -> ReadingColumns:
    """Remove the options of `reading_options` from `given`, and apply them to the cluster's conventions."""
    from msgspec.structs import replace

    from cluster.readings.reading import ReadingColumns
    from cluster.spark.jobs.options import configured_columns

    if "keys" not in given:  # the job does not look at readings
        return ReadingColumns()
    names = ("timezone", "stamps", "quantity", "time", "ahead_s", "time_published", "zone_names")
    chosen = {name: value for name in names if (value := given.pop(name))}
    if keys := given.pop("keys"):
        chosen |= {"groups": keys[:-1], "station": keys[-1]}
    return replace(configured_columns(_config_of(given["source"], given["config_path"])), **chosen)


def subscriptions_in(file: IO[bytes]) -> int:
    """Return the number of open subscriptions from the output of `kittiwake status --json`."""
    document = _document(file, "--status")
    try:
        return sum(
            member["counters"]["subscriptions"]
            for member in document["members"]
            if member["layer"] == "connection_point" and "counters" in member
        )
    except (KeyError, TypeError) as error:
        raise CommandFailure(f"--status: not what `kittiwake status --json` prints: {error!r}") from error


def operations_in(file: IO[bytes]) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """Parse `kittiwake transitions --json` output into each scaling operation's name and membership versions."""
    document = _document(file, "--transitions")
    try:
        return named_operations(document)
    except (KeyError, TypeError, AttributeError) as error:
        raise CommandFailure(f"--transitions: not what `kittiwake transitions --json` prints: {error!r}") from error


def named_operations(operations: list[OperationStatus]) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """Return each scaling operation's name, and the cluster membership versions (epochs) that it created."""
    return tuple((change_of(each), tuple(step["epoch"] for step in each["steps"])) for each in operations)


def _document(file: IO[bytes], option: str) -> Any:
    try:
        return json.loads(decode_text(file.read(), file.name))
    except EncodingError as error:
        raise CommandFailure(f"{option}: {error}") from error
    except ValueError as error:
        raise CommandFailure(f"{option}: {file.name}: not JSON: {error}") from error
