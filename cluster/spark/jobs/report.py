"""The `report` job: a self-contained HTML page about the log, built by `facts.py`, `charts.py` and `page.py`."""

from collections.abc import Callable, Sequence
from pathlib import Path

from pyspark.sql import DataFrame

from cluster.spark.jobs.facts import Facts, gather
from cluster.spark.jobs.options import JobOptions
from cluster.spark.jobs.page import page

PAGE = "report.html"
TITLE = "What the sensors said"


def write_report(
    read: Callable[[Sequence[str]], DataFrame],
    options: JobOptions,
    folder: Path,
    title: str | None = None,
    early: Callable[[Path], None] | None = None,
) -> Path:
    """Write the HTML report into a folder, replacing any earlier one, and return its path.

    Args:
        read: Returns the log with at least the given columns.
        early: If given, a preliminary page is written first, and this is called with its path.
    """

    def write(facts: Facts) -> Path:
        aside = folder / f"_{PAGE}.new"
        aside.write_text(page(facts, title or TITLE), encoding="utf-8")
        return aside.replace(folder / PAGE)

    if early is None:
        return write(gather(read, options))
    return write(gather(read, options, lambda facts: early(write(facts))))
