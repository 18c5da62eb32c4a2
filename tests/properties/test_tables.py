"""A table of readings parses to the same values in any file dialect."""

import csv
import io
import random
from pathlib import Path

import pytest

from cluster.readings import CsvFile

NAMES = ("station", "site", "no2", "visits", "ok", "note")
Rows = list[dict[str, object]]


def made(rng: random.Random) -> Rows:
    """Return random rows whose column types are unambiguous."""
    rows: Rows = [{"station": "Kai; Süd, 3", "site": "0042", "no2": 45.5, "visits": 7, "ok": True, "note": 'a "b"'}]
    for _ in range(rng.randrange(3, 40)):
        row: dict[str, object] = {
            "station": rng.choice(["Kai", "Am Wald", "L'Olmo", "Straße 5", "Zoë"]),
            "site": f"{rng.randrange(10_000):04}",
            "no2": rng.choice([rng.randrange(-400, 4_000) / 10, rng.randrange(2_000, 90_000) / 4]),
            "visits": rng.randrange(900),
            "ok": rng.random() < 0.5,
            "note": rng.choice(["fine", "two\nlines", "1 of 2", "x|y"]),
        }
        for name in rng.sample(NAMES[2:], rng.randrange(3)):
            del row[name]
        rows.append(row)
    return rows


def saved(rows: Rows, rng: random.Random) -> bytes:
    """Serialize the rows in a random file dialect."""
    separator = rng.choice(",;\t|")
    comma = separator != "," and rng.random() < 0.5
    thousands = rng.choice(["", "\u00a0", "."]) if comma else rng.choice(["", "'"])

    def cell(value: object) -> str:
        if isinstance(value, float):
            whole, _, decimals = f"{value:,}".partition(".")
            return whole.replace(",", thousands) + ("," if comma else ".") + decimals
        return rng.choice([str(value), str(value).upper()]) if isinstance(value, bool) else str(value)

    text = io.StringIO()
    end = rng.choice(["\n", "\r\n"])
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(text, delimiter=separator, lineterminator=end, quoting=quoting)
    extra = [""] * rng.randrange(2)
    if rng.random() < 0.3:
        writer.writerows([["Report of the harbour"], []])
    writer.writerow([*NAMES, *extra])
    for row in rows:
        writer.writerow([cell(row.get(name, "")) for name in NAMES] + extra)
        if rng.random() < 0.1:
            text.write(end)
    writer.writerows([[""] * len(NAMES)] * rng.randrange(3))
    return text.getvalue().encode(rng.choice(["utf-8", "utf-8-sig"]))


@pytest.mark.parametrize("seed", range(60))
def test_the_same_readings_however_saved(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    rows = made(rng)
    path = tmp_path / "t.csv"
    path.write_bytes(saved(rows, rng))
    readings = CsvFile(path)
    assert list(readings) == rows
    assert readings.report.troubles == []
    assert not readings.report.notes
