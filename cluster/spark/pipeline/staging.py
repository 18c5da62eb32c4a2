"""Converts files of readings to rows of the log's format, and hands them to a table's rounds, without Spark.

The rounds are the table's only loader. Nothing is imported until all files have been read, and from then on the rounds
finish the import, whatever happens to this process.

A row's origin makes the latest statement win in the aggregates: `_accepted` is when its file was read, and `_offset` is
its number in the file. `_slot` is IMPORT_SLOT, which no log has, so the table's position in the log is not affected. A
file with the same bytes as an earlier one is skipped, because it would undo the corrections since then.
"""

import hashlib
import itertools
import secrets
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from typing import NamedTuple
from zoneinfo import ZoneInfo

from cluster.config.pipeline import REJECTED_SUFFIX, PipelineSettings, TableSettings
from cluster.errors import SparkError
from cluster.helpers.quantities import plural
from cluster.helpers.timestamps import Order, iso_text
from cluster.output.disk import open_disk
from cluster.output.reader import Log
from cluster.payloads.device_messages import FALLBACKS
from cluster.payloads.reading_time import AHEAD_S, TIME
from cluster.readings.dated_batches import DatedBatches, batches_of
from cluster.readings.formats import InputFile
from cluster.readings.parquet import ParquetFile
from cluster.readings.required import Required
from cluster.readings.source import Readings, ReadingsError, ReadingsReport, naming
from cluster.readings.table_form import TableOptions
from cluster.readings.tabular import CsvFile, JsonLinesFile
from cluster.readings.times import HEAD_READINGS
from cluster.spark.pipeline.delta import Table, retried
from cluster.spark.pipeline.ledger import Ledger, is_missing, read_ledger, remove_parts, with_ledger
from cluster.spark.pipeline.parts import Origin, PartWriter, with_time
from cluster.spark.pipeline.state import Imports
from cluster.spark.pipeline.status import check_definition
from cluster.spark.pipeline.upkeep import adopt


class ImportOptions(NamedTuple):
    form: TableOptions = TableOptions()
    time_attribute: str | None = None
    """The attribute with the time. By default it is the table's, or else it is detected."""
    order: Order | None = None
    zone: tzinfo | None = None
    """The zone of times that name none. By default it is the table's."""
    force: bool = False
    """Whether to import a file that the table has imported before, unless that import has not finished."""


@dataclass
class FileOutcome:
    """What an import has done with one file."""

    file: InputFile
    imported_before_us: int | None = None
    """When the same content was imported, if the file was skipped for that reason."""
    is_loading: bool = False
    """Whether that import has not finished."""
    report: ReadingsReport = field(default_factory=ReadingsReport)
    remarks: list[str] = field(default_factory=list)
    """How its format and its times were read."""


def request_import(
    log: Log,
    pipeline: PipelineSettings,
    name: str,
    files: Sequence[InputFile],
    options: ImportOptions,
    show: Callable[[FileOutcome], None],
) -> Imports:
    """Read files, and make the following rounds load them into a table. Return the table's counts up to now.

    Args:
        show: Called after each file.

    Raises:
        ReadingsError: A file cannot be read, or one of its readings has no clear time. Nothing is imported.
        SparkError: The table has stopped, or awaits a rebuild with other settings.
    """
    table, rejected = (Table(open_disk(pipeline.to), name + suffix) for suffix in ("", REJECTED_SUFFIX))
    settings, writer = pipeline.tables[name], PartWriter(table, secrets.token_hex(8))

    def refresh() -> Ledger:
        adopt(log, table, rejected, settings)
        check_definition(table, settings)
        return read_ledger(table)

    def commit() -> None:
        ledger = refresh()
        # Another import may have committed the same files in the meantime.
        new = {
            digest: at
            for digest, at in accepted_us.items()
            if ledger.accepted_us.get(digest) == known.accepted_us.get(digest)
        }
        parts = [one for one in writer.parts if one.digest in new]
        if any(is_missing(table, one) for one in parts):
            raise SparkError(f"table {name}: the import's temporary files were deleted while it paused; repeat it")
        if new:
            from_us = ledger.loading_from_us if ledger.parts else min(new.values())
            extended = Ledger(ledger.accepted_us | new, ledger.parts + parts, ledger.digests | digests, from_us)
            table.commit(with_ledger(table, extended), [])

    known, accepted_us, digests = retried(refresh), dict[str, int](), dict[str, str]()
    latest_us = max(known.accepted_us.values(), default=0)
    try:
        for file in files:
            with naming(file.name):
                digest = _digest(file)
                outcome = FileOutcome(file, is_loading=known.is_loading(digest))
                if outcome.is_loading or not options.force:
                    outcome.imported_before_us = accepted_us.get(digest, known.accepted_us.get(digest))
                if outcome.imported_before_us is None:
                    # Even if the clock goes back, a later file must win.
                    accepted_us[digest] = latest_us = max(time.time_ns() // 1000, latest_us + 1)
                    origin = Origin(file.path.name, digest, latest_us)
                    _stage(outcome, origin, settings, table.state.expired_us, options, writer)
                    outcome.remarks += _remarks_on_change(file, digest, known)
                    digests[_name_hash(file)] = digest
            show(outcome)
    except BaseException:
        remove_parts(table, writer.parts)
        raise
    retried(commit)
    return table.state.imports


def _digest(file: InputFile) -> str:
    if not file.path.is_file() and not file.path.is_dir():
        raise ReadingsError("an import reads its input more than once, so it cannot use a pipe; save it as a file")
    digest = hashlib.sha256(repr(sorted(file.partition.items())).encode())
    for path in sorted(file.path.iterdir()) if file.path.is_dir() else [file.path]:
        try:
            with path.open("rb") as opened:
                digest.update(hashlib.file_digest(opened, "sha256").digest())
        except IsADirectoryError:
            continue
        except OSError as error:
            raise ReadingsError(error.strerror or str(error)) from error
    return digest.hexdigest()[:32]


def _name_hash(file: InputFile) -> str:
    return hashlib.sha256(repr((file.path.name, sorted(file.partition.items()))).encode()).hexdigest()[:16]


def _remarks_on_change(file: InputFile, digest: str, known: Ledger) -> Iterator[str]:
    """Warn if a file has grown or changed since it was imported."""
    before_us = known.accepted_us.get(known.digests.get(_name_hash(file), ""))
    if before_us is not None and digest not in known.accepted_us:
        yield (
            f"warning: a file of this name was imported at {iso_text(before_us, 'seconds')} with other content; the "
            "readings that both have are imported again, and replace any corrections since then"
        )


def _stage(
    outcome: FileOutcome,
    origin: Origin,
    table: TableSettings,
    expired_us: int | None,
    options: ImportOptions,
    writer: PartWriter,
) -> None:
    source = outcome.file.open(options.form)
    names = dict.fromkeys(name for one in itertools.islice(source, HEAD_READINGS) for name in one)
    if names and table.every:
        _require_keys(source, names, table)
    attribute = options.time_attribute or (table.time if table.time in names else TIME)
    keys = [one for one in table.keys if one in names]
    default_zone = UTC if table.timezone == "UTC" else ZoneInfo(table.timezone)
    dated = DatedBatches(source, attribute, options.order, options.zone, keys, default_zone)
    expired = 0  # the number of readings in windows that have lost their rows
    for batch, seconds in dated:
        if seconds.max() > origin.accepted_us / 1e6 + AHEAD_S:  # the table would date the reading by its import
            raise ReadingsError("it has times over an hour in the future; for local times, use --timezone")
        if expired_us is not None and table.every:
            expired += int(((seconds * 1e6).round() < expired_us).sum())
        writer.add(origin, with_time(batch, seconds, table.time, dated.columns))
    writer.finish_file()
    outcome.report = source.report
    if read_as := getattr(source, "read_as", ""):
        outcome.remarks.append(f"read as: {read_as}")
    outcome.remarks += dated.remarks()
    if expired_us is not None and expired:
        outcome.remarks.append(
            f"warning: {plural(expired, 'reading')} from before {iso_text(expired_us, 'seconds')}, where the table's "
            "rows have expired; the aggregates may count a correction or a repeat there as one more reading"
        )


def _require_keys(source: Readings, first_names: Collection[str], table: TableSettings) -> None:
    """Make the readings that name no device invalid, because the aggregates would mix them under one key.

    Raises:
        ReadingsError: The whole file lacks a key.
    """
    fallbacks = FALLBACKS if table.fallback is not False else ()
    required = Required((*((one,) for one in table.keys[:-1]), (table.keys[-1], *fallbacks)))
    for group in required.groups:
        later_names = (name for batch in batches_of(source) for name in batch.columns)
        if not any(name in group for name in itertools.chain(first_names, later_names)):
            shown = ", ".join(itertools.islice(first_names, 20))
            raise ReadingsError(f"no column is called {group[0]!r}, which is the table's key; rename one of {shown}")
    if isinstance(source, CsvFile | JsonLinesFile | ParquetFile):  # Madrid's readings all have the same attributes
        source.required = required
