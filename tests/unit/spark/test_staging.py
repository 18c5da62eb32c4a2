"""What an import refuses, skips and warns of, before Spark loads anything."""

import gzip
import json
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace

from actors.services.pipeline.places import log_or_empty, settings_of
from cluster.config import config_from
from cluster.output.disk import open_disk
from cluster.readings import ReadingsError
from cluster.readings.formats import list_inputs
from cluster.spark.pipeline import ledger
from cluster.spark.pipeline.delta import Table
from cluster.spark.pipeline.staging import ImportOptions, request_import

EXPORT = "station,time,x\na,2020-01-01 12:00,1\n"
GROWN = EXPORT + "a,2020-01-02 12:00,2\n"


class Importer:
    def __init__(self, folder, **settings):
        self.folder = folder
        air = {"every": ["1d"], "timezone": "Europe/Madrid"} | settings
        pipeline = {"to": str(folder / "lake"), "tables": {"air": air}}
        self.config = config_from({"output": {"path": str(folder / "output")}, "pipeline": pipeline})

    def run(self, files, **options):
        """Import files, given their content by name, and return their outcomes."""
        for name, content in files.items():
            (self.folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
        listed, outcomes = list_inputs([self.folder / name for name in files]).files, []
        log, settings = log_or_empty(self.config), settings_of(self.config)
        request_import(log, settings, "air", listed, ImportOptions(**options), outcomes.append)
        return outcomes

    def remarks(self, files, **options):
        return "\n".join(remark for one in self.run(files, **options) for remark in one.remarks)

    @property
    def table(self):
        table = Table(open_disk(settings_of(self.config).to), "air")
        table.refresh()
        return table

    def set_state(self, **fields):
        table = self.table
        table.commit(replace(table.state, **fields), [])


@pytest.fixture
def importer(tmp_path):
    return Importer(tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        "station,Time (EST),x\na,2020-01-01 12:00,1\n",
        "station,time,timezone,x\na,2020-01-01 12:00,America/New_York,1\n",
        "station,time,timezone,x\na,2020-01-01 12:00,UTC,1\n",
    ],
)
def test_the_zone_of_the_table_is_only_a_default(importer, text):
    with pytest.raises(ReadingsError, match="may not be in Europe/Madrid"):
        importer.run({"a.csv": text})
    assert "2020-01-01T17:00:00Z" in importer.remarks({"a.csv": text}, zone=ZoneInfo("America/New_York"))


@pytest.mark.parametrize("text", [EXPORT, "station,time,timezone,x\na,2020-01-01 12:00,Europe/Madrid,1\n"])
def test_a_file_that_hints_at_no_other_zone_is_in_that_of_the_table(importer, text):
    assert "2020-01-01T11:00:00Z" in importer.remarks({"a.csv": text})


def test_nothing_of_a_truncated_file_is_imported_or_recorded(importer):
    lines = "".join(f"a,{1_700_000_000 + number},1\n" for number in range(5000))
    truncated = gzip.compress(f"station,time,x\n{lines}".encode())[:-1000]
    with pytest.raises(ReadingsError, match=r"b\.csv\.gz is damaged"):
        importer.run({"a.csv": EXPORT, "b.csv.gz": truncated})
    assert ledger.read_ledger(importer.table) == ledger.Ledger()
    assert not list(importer.folder.rglob("*.parquet"))


def test_times_whose_rows_have_expired_get_a_warning(importer):
    assert "warning" not in importer.remarks({"a.csv": EXPORT})
    importer.set_state(expired_us=1_577_919_600 * 10**6)
    assert "warning: 1 reading from before 2020-01-01T23:00:00Z" in importer.remarks({"b.csv": GROWN})


def test_a_known_name_with_new_content_gets_a_warning(importer):
    importer.run({"a.csv": EXPORT})
    assert "warning: a file of this name was imported at" in importer.remarks({"a.csv": GROWN})


@pytest.mark.parametrize(("waiting", "then_waiting"), [(2, 2), (1, 1), (0, 2)])
def test_force_repeats_an_import_only_once_it_has_finished(importer, waiting, then_waiting):
    files = {"a.csv": EXPORT, "b.csv": GROWN}
    importer.run(files, force=True)
    importer.set_state(imports=replace(importer.table.state.imports, waiting=waiting))
    outcomes = importer.run(files, force=True)
    assert [(one.is_loading, one.remarks == []) for one in outcomes] == [(waiting > 0, waiting > 0)] * 2
    assert importer.table.state.imports.waiting == then_waiting


def written(rows, suffix):
    if suffix == "csv":
        return "".join(",".join(str(one or "") for one in row) + "\n" for row in [rows[0], *map(dict.values, rows)])
    if suffix == "jsonl":
        return "\n".join(map(json.dumps, rows))
    pq.write_table(pa.Table.from_pylist(rows), sink := pa.BufferOutputStream())
    return sink.getvalue().to_pybytes()


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
@pytest.mark.parametrize(
    ("settings", "invalid"),
    [
        ({}, [2, 300]),
        ({"fallback": False}, [2, 5, 300]),
        ({"key": ["site", "station"]}, [2, 7, 300]),
        ({"every": []}, []),
    ],
)
def test_a_reading_that_names_no_device_is_an_invalid_line(tmp_path, suffix, settings, invalid):
    rows = [{"time": 1_700_000_000 + at, "site": "s", "station": "a", "device": None, "x": 1} for at in range(300)]
    rows[1]["station"], rows[299]["station"], rows[6]["site"] = None, "", None
    rows[4] |= {"station": None, "device": "d"}
    importer = Importer(tmp_path, **settings)
    (outcome,) = importer.run({f"a.{suffix}": written(rows, suffix)})
    report = outcome.report
    assert [one.line - (suffix == "csv") for one in report.troubles] == invalid
    assert all("names no device" in one.reason for one in report.troubles)
    assert (report.rows, report.faults, report.published) == (300, len(invalid), 300 - len(invalid))
    assert sum(one.rows for one in ledger.read_ledger(importer.table).parts) == report.published


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_a_file_is_refused_only_if_all_of_it_lacks_the_key(importer, suffix):
    rows = [{"time": 1_700_000_000 + at, "x": 1} for at in range(1002)]
    with pytest.raises(ReadingsError, match="no column is called 'station'"):
        importer.run({f"a.{suffix}": written(rows, suffix)})
    rows = [one | {"station": "a" if one is rows[-1] else None} for one in rows]
    (outcome,) = importer.run({f"a.{suffix}": written(rows, suffix)})
    assert (outcome.report.faults, outcome.report.published) == (1001, 1)
