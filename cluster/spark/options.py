"""Parses and validates the options of the `kittiwake` data source."""

import json
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cluster.client.filters import has_rule
from cluster.errors import FilterError, SparkError
from cluster.language.filter import Filter, parse
from cluster.language.replay_clauses import time_us
from cluster.spark.offsets import LOG, Offsets

OPTIONS = ("path", "filter", "columns", "since", "until", "startingOffsets", "maxOffsetsPerTrigger", "failOnDataLoss")


@dataclass(frozen=True, slots=True)
class Options:
    path: str
    """The log's folder, or a pyarrow or fsspec URI."""
    filter: Filter | None = None
    """Only the rows that a subscription with this filter would receive are read."""
    columns: tuple[str, ...] | None = None
    starting_offsets: str | Offsets = "earliest"
    """Where a new streaming query starts: `earliest`, `latest`, or an offset for each exit point's log."""
    max_offsets_per_trigger: int | None = None
    """Maximum rows per micro-batch over the logs of all exit points, or None for no limit."""
    fail_on_data_loss: bool = True
    """Whether deleted or corrupt rows fail the query instead of being skipped."""
    since_us: int | None = None
    """Only the rows with this or a later `time_accepted` are read."""
    until_us: int | None = None
    """Only the rows with an earlier `time_accepted` are read."""
    starting_log: str | None = None
    """The ID of the log to which `starting_offsets` refers, if it is given."""


def by_lower_name(given: Mapping[str, str], known: Sequence[str]) -> dict[str, str]:
    """Return the options by their lower-case names. Raises SparkError for unknown ones."""
    by_name = {name.lower(): value for name, value in given.items()}
    unknown = sorted(set(by_name) - {name.lower() for name in known})
    if unknown:
        raise SparkError(f"unknown option {unknown[0]}; there are {', '.join(known)}")
    return by_name


def read_options(given: Mapping[str, str], *, is_stream: bool = False) -> Options:
    """Parse the options of a read. Raises SparkError if one is invalid."""
    by_name = by_lower_name(given, OPTIONS)
    path = by_name.get("path", "")
    if not path:
        raise SparkError("give the folder of the matched output: load(path), or option path")
    starting_offsets, starting_log = _starting(by_name.get("startingoffsets", "earliest"))
    return Options(
        path=path,
        filter=_filter(by_name.get("filter")),
        columns=_columns(by_name.get("columns")),
        starting_offsets=starting_offsets,
        max_offsets_per_trigger=_limit(by_name.get("maxoffsetspertrigger")),
        fail_on_data_loss=_flag("failOnDataLoss", by_name.get("failondataloss", "true")),
        since_us=_time_us("since", by_name.get("since"), is_stream),
        until_us=_time_us("until", by_name.get("until"), is_stream),
        starting_log=starting_log,
    )


def _filter(text: str | None) -> Filter | None:
    if text is None:
        return None
    if has_rule(text):
        raise SparkError(
            "option filter: Spark runs no rules, and thus no `in_zone`. Define the rule as a condition, "
            'and read its results with the filter condition == "NAME"'
        )
    try:
        return parse(text)
    except FilterError as error:
        raise SparkError(f"option filter: {error}") from error


def _columns(text: str | None) -> tuple[str, ...] | None:
    if text is None:
        return None
    names = tuple(name.strip() for name in text.split(","))
    if "" in names or len(set(names)) < len(names):
        raise SparkError(f"option columns takes names, each once, with commas between them, not {text!r}")
    return names


def _starting(text: str) -> tuple[str | Offsets, str | None]:
    if text.lower() in ("earliest", "latest"):
        return text.lower(), None
    usage = 'option startingOffsets takes earliest, latest or JSON like {"0": 1200}: the next offset by slot'
    try:
        offsets = json.loads(text)
    except ValueError:
        raise SparkError(f"{usage}; not {text!r}") from None
    if not isinstance(offsets, dict):
        raise SparkError(f"{usage}; not {text!r}")
    log_id = offsets.pop(LOG) if isinstance(offsets.get(LOG), str) else None  # as in a query's reported offsets
    for slot, offset in offsets.items():
        if not slot.isdecimal() or type(offset) is not int or offset < 0:
            raise SparkError(f"{usage}; not {slot!r}: {offset!r}")
    return {int(slot): offset for slot, offset in offsets.items()}, log_id


def _time_us(name: str, text: str | None, is_stream: bool) -> int | None:
    if text is None:
        return None
    with suppress(ValueError):
        at = datetime.fromisoformat(text)
        return (at.replace(tzinfo=at.tzinfo or UTC) - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
    usage = f"option {name} takes a date or a time such as 2025-06-01T08:00Z"
    if is_stream:
        raise SparkError(f"{usage}, not {text!r}; in a stream, a duration would skip unread rows after a restart")
    with suppress(ValueError):
        if text[-1:].isalpha():  # without a unit, a year would pass as seconds
            return time_us(text, time.time_ns() // 1000)
    raise SparkError(f"{usage}, or a duration such as 1h, not {text!r}")


def _limit(text: str | None) -> int | None:
    if text is None:
        return None
    if not text.isdecimal() or int(text) < 1:
        raise SparkError(f"option maxOffsetsPerTrigger takes a whole number from 1, not {text!r}")
    return int(text)


def _flag(name: str, text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise SparkError(f"option {name} takes true or false, not {text!r}")
    return text.lower() == "true"
