"""The status of the pipeline, in a form that needs no Spark to read."""

from typing import Literal

import msgspec


class TableStatus(msgspec.Struct, kw_only=True):
    """The state of one table and of the tables derived from it."""

    name: str
    rows: int = 0
    lag_rows: int = 0
    """Rows of the log that the table has not read yet, whether or not its filter selects them."""
    lag_s: float = 0.0
    """How long ago the oldest of these rows was accepted. 0 if there is none."""
    rescued: int = 0
    """Values that went to the column `_rescued`."""
    rescued_values: dict[str, int] = {}
    """Their number for each of the last 100 attributes that had one. The latest attribute is last."""
    rescued_attributes: int = 0
    """How many attributes have had their first rescued value."""
    not_readings: int = 0
    """Messages that the filter selected, and that were left out because they are no readings."""
    rejected: int = 0
    """Rows that failed an expectation."""
    gaps: int = 0
    """Rows that retention deleted from the log before the table had read them."""
    last_gap_at_s: float | None = None
    """When the last gap was recorded, in Unix seconds."""
    overtaken_in_s: float | None = None
    """The time until retention deletes the oldest unread row. None if nothing is unread, or nothing expires."""
    aggregates_lag_s: float = 0.0
    """How long ago the oldest commit was made that the aggregates do not include yet. 0 if they are up to date."""
    task: Literal["", "erasing", "rebuilding", "importing", "aggregating"] = ""
    """The maintenance task in progress, if any. No new rows are loaded during an erasure or a rebuild."""
    error: str = ""
    """Why the last round failed for this table, or "" if it succeeded."""


class ExportStatus(msgspec.Struct, kw_only=True):
    """The state of copying one table of aggregates to PostgreSQL or to the broker."""

    table: str
    """The name of the aggregates, such as `air_1h`."""
    to: Literal["postgres", "broker"]
    lag_s: float = 0.0
    """How long it has been failing, or working on the same changes."""
    error: str = ""


class PipelineReport(msgspec.Struct, kw_only=True):
    """What the pipeline's process reports to the coordinator."""

    state: Literal["starting", "running", "failed", "down"] = "starting"
    """`failed` if it cannot start Spark or open the log, and `down` if it does not report."""
    pid: int | None = None
    error: str = ""
    """Why it has failed or is down."""
    progress: str = ""
    """The latest step of the current round."""
    quiet_s: float = 0.0
    """The time since the last step or round has ended, or if it is down, since its last report."""
    failing_s: dict[str, float] = {}
    """For each table whose last round has failed, how long its rounds have been failing."""
    held: dict[str, str] = {}
    """For each table that keeps its rows longer than configured, the reason."""
    tables: list[TableStatus] = []
    exports: list[ExportStatus] = []
    round_at_s: float = 0.0
    """When the round began whose results `tables` has, in Unix seconds."""
    time_s: float = 0.0
    """When the report was made, in Unix seconds by the pipeline's clock."""
