"""What an import refuses, skips and warns of, before Spark loads anything."""

import gzip
from zoneinfo import ZoneInfo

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
    def __init__(self, folder):
        self.folder = folder
        pipeline = {"to": str(folder / "lake"), "tables": {"air": {"every": ["1d"], "timezone": "Europe/Madrid"}}}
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
