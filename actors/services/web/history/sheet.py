"""Exports a chart as CSV, escaped so that a station's name cannot inject a spreadsheet formula."""

import csv
import io
import re
import unicodedata
from collections.abc import Sequence
from datetime import datetime, tzinfo
from urllib.parse import quote

from actors.services.web.history.thinning import Chart
from actors.services.web.history.timelines import Report
from cluster.readings.formulas import text_cell
from cluster.readings.limits import label_of

PERIODS = {0: "reading", 3_600: "hour", 86_400: "day"}
NAME_CHARACTERS = 24
"""Maximum characters of the station and of the quantity in a file name, which keeps it under 255 bytes."""


def csv_line(*cells: str | float | None) -> str:
    """Return one line of CSV, in which no text can become a formula."""
    text = io.StringIO()
    escaped = (text_cell(label_of(one) or "") if isinstance(one, bool | str) else one for one in cells)
    csv.writer(text, quoting=csv.QUOTE_NONNUMERIC).writerow(escaped)
    return text.getvalue()


def time_cell(time_s: float | None, zone: tzinfo) -> str | float | None:
    """Return a time in ISO 8601, or unchanged if it is unknown or beyond the calendar."""
    try:
        return None if time_s is None else datetime.fromtimestamp(time_s, zone).isoformat(timespec="milliseconds")
    except ValueError, OverflowError, OSError:
        return time_s


def csv_of(chart: Chart, station: str, quantity: str, zone: tzinfo, changes: Sequence[Report] = ()) -> bytes:
    """Return the chart and a state's changes as UTF-8 CSV, with the byte order mark that Excel needs."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(["station", "quantity", "time", "period", "value", "low", "high"])
    names = [text_cell(station), text_cell(quantity)]
    for time_ms, *values in chart.points:
        time = datetime.fromtimestamp(time_ms / 1000, zone).isoformat()
        writer.writerow([*names, time, PERIODS[chart.step_s], *values])
    for time_ms, state in changes:
        time = datetime.fromtimestamp(time_ms / 1000, zone).isoformat()
        writer.writerow([*names, time, "change", text_cell(label_of(state) or ""), "", ""])
    return text.getvalue().encode("utf-8-sig")


def attachment(station: str, quantity: str, days: int) -> str:
    """Return the `Content-Disposition` header (RFC 6266), with a file name of letters, digits and hyphens."""
    name = f"{_words(station)}-{_words(quantity)}-{days}d.csv"
    unaccented = "".join(one for one in unicodedata.normalize("NFD", name) if not unicodedata.combining(one))
    plain = re.sub(r"[^A-Za-z0-9.-]", "_", unaccented)
    return f"attachment; filename=\"{plain}\"; filename*=UTF-8''{quote(name)}"


def _words(text: str) -> str:
    words = re.findall(r"\w+", unicodedata.normalize("NFC", text))
    return "-".join(words)[:NAME_CHARACTERS].rstrip("-") or "unnamed"
