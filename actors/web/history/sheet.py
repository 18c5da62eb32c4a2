"""A chart as a CSV file that is safe to open in a spreadsheet, whatever a publisher has called its station."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from datetime import datetime, tzinfo
from urllib.parse import quote

from actors.web.history.thinning import Chart

PERIODS = {0: "reading", 3_600: "hour", 86_400: "day"}
NAME_CHARACTERS = 24
"""Of station and quantity in a file's name. With four bytes a character the name stays below 255 bytes."""

# Spreadsheets in many locales split at semicolons, and then ignore the quotes: a cell may begin behind any separator.
_FORMULA = re.compile(r"""(^|[;,])(?=[\s"]*[-=+@－＝＋＠])""")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def csv_of(chart: Chart, station: str, quantity: str, zone: tzinfo) -> bytes:
    """Return the file: UTF-8 with a byte order mark, by which Excel knows the encoding."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(["station", "quantity", "time", "period", "value", "low", "high"])
    names = [text_cell(station), text_cell(quantity)]
    for time_ms, *values in chart.points:
        time = datetime.fromtimestamp(time_ms / 1000, zone).isoformat()
        writer.writerow([*names, time, PERIODS[chart.step_s], *values])
    return text.getvalue().encode("utf-8-sig")


def text_cell(text: str) -> str:
    """Return text with an apostrophe wherever a spreadsheet could see a formula, and spaces for control characters."""
    return _FORMULA.sub(r"\1'", _CONTROLS.sub(" ", text))


def attachment(station: str, quantity: str, days: int) -> str:
    """Return the header `Content-Disposition`, with a name of letters, digits and hyphens (RFC 6266)."""
    name = f"{_words(station)}-{_words(quantity)}-{days}d.csv"
    unaccented = "".join(one for one in unicodedata.normalize("NFD", name) if not unicodedata.combining(one))
    plain = re.sub(r"[^A-Za-z0-9.-]", "_", unaccented)
    return f"attachment; filename=\"{plain}\"; filename*=UTF-8''{quote(name)}"


def _words(text: str) -> str:
    words = re.findall(r"\w+", unicodedata.normalize("NFC", text))
    return "-".join(words)[:NAME_CHARACTERS].rstrip("-") or "unnamed"
