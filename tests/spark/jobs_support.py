"""The helpers that `test_jobs.py` shares with other test modules."""

from pathlib import Path
from zoneinfo import ZoneInfo

from cluster.readings.limits import Limit, Limits
from cluster.readings.reading import ReadingColumns
from cluster.spark.jobs import running
from cluster.spark.jobs.options import JobOptions
from tests.spark import made

MADRID = ZoneInfo("Europe/Madrid")
LIMITS = Limits(
    limits=(
        Limit(name="NO2 hour", set="A", quantity="no2", averaging="hour", value=80, unit="µg/m³", allowed=5),
        Limit(name="NO2 hours", set="A", quantity="no2", averaging="hour", value=70, unit="µg/m³", consecutive=3),
        Limit(name="O3 8 hours", set="A", quantity="o3", averaging="eight_hours", value=110, unit="µg/m³", allowed=1),
        Limit(name="NO2 day", set="B", quantity="no2", averaging="day", value=50, unit="µg/m³", allowed=1),
        Limit(name="NO2 year", set="B", quantity="no2", averaging="year", value=40, unit="µg/m³"),
    )
)
OPTIONS = JobOptions(
    columns=ReadingColumns(timezone="Europe/Madrid"),
    limits=LIMITS,
    k=3,
    window_s=4 * made.HOUR,
    slide_s=made.HOUR,
    margin_s=0.1,
    watermark_s=48 * made.HOUR,
    open_subscriptions=4,
)
CITY = made.city()
ROWS = list(made.rows(CITY))


def plain(folder: Path, **options: str) -> running.Input:
    """Read the log as plain Parquet. The `kittiwake` source starts more slowly and has its own tests."""
    return running.Input(path=str(folder), format="parquet", options=options)
