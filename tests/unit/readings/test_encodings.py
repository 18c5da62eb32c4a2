"""Tests that readings in another encoding give an error, and that the option which it names reads them."""

import os

import pytest
from click.testing import CliRunner

from actors.cli import main
from cluster.readings import ReadingsError, TableOptions, contents, open_readings
from cluster.readings.tabular import CsvFile

FILES = {"a.csv": "station,no2\nBrno,1\nPlzeň,2\n", "a.jsonl": '{"station":"Brno"}\n\n{"station":"Plzeň"}\n'}


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(("encoding", "line"), [("cp1250", 3), ("utf-16", 1), ("utf-16-le", 1)])
def test_the_error_names_the_option_that_reads_the_file(tmp_path, name, encoding, line):
    (path := tmp_path / name).write_bytes(FILES[name].encode(encoding))
    check = ["check", 'station = "Plzeň"', "--against", str(path)]
    refused = CliRunner().invoke(main, check)
    assert refused.exit_code
    assert (
        f"{name}:{line}: not UTF-8 text; save the file as UTF-8, or name its encoding with --encoding" in refused.stderr
    )
    assert "matches: 1 of 2" in CliRunner().invoke(main, [*check, "--encoding", encoding]).stdout


@pytest.mark.parametrize("name", FILES)
def test_an_invalid_byte_after_the_sample_is_an_error_too(tmp_path, monkeypatch, name):
    monkeypatch.setattr(contents, "SAMPLE_BYTES", 20)
    (path := tmp_path / name).write_bytes(FILES[name].encode("cp1250"))
    readings = open_readings(path)
    with pytest.raises(ReadingsError, match=f"{name}:3: not UTF-8"):
        list(readings)


def test_the_sample_of_a_pipe_has_its_encoding():
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as pipe:
            pipe.write(FILES["a.csv"].encode("utf-16"))
        readings = open_readings(f"/dev/fd/{reading}", "csv", TableOptions(encoding="utf-16"))
        assert isinstance(readings, CsvFile)
        assert (
            list(readings.sample()) == list(readings) == [{"station": "Brno", "no2": 1}, {"station": "Plzeň", "no2": 2}]
        )


@pytest.mark.parametrize("name", FILES)
def test_another_encoding_does_not_override_the_byte_order_mark_of_utf_8(tmp_path, name):
    (path := tmp_path / name).write_bytes(FILES[name].encode("utf-8-sig"))
    with pytest.raises(ReadingsError, match=f"{name}:1: not cp1250 text; it has the byte order mark of UTF-8"):
        open_readings(path, table=TableOptions(encoding="cp1250"))
    assert list(open_readings(path, table=TableOptions(encoding="utf8")))[-1]["station"] == "Plzeň"


def test_the_error_warns_that_the_option_applies_to_a_whole_folder(tmp_path):
    for encoding in ("cp1250", "utf-8"):
        (tmp_path / f"{encoding}.csv").write_bytes(FILES["a.csv"].encode(encoding))
    with pytest.raises(ReadingsError, match=r"cp1250\.csv:3: .* read files that are UTF-8 with a separate command"):
        open_readings(tmp_path)
