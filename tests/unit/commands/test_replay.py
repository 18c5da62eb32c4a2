"""`kittiwake replay`: file parsing, pacing and output."""

from datetime import datetime
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner, Result

import cluster.client
from actors.cli import main
from cluster.readings import contents
from tests.support.clients.fake_broker import FakeBroker

FAST = "1e12"


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> FakeBroker:
    fake = FakeBroker()
    monkeypatch.setattr(cluster.client, "connect", fake.connect)
    return fake


def replay(*arguments: str, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, ["replay", *arguments], input=stdin, catch_exceptions=False)


@pytest.mark.parametrize(
    ("text", "options", "said"),
    [
        (
            "ort,datum,n\nkai,2026-02-02T03:00+01:00,3\nkai,2026-02-02T02:00+01:00,2\nkai,2026-02-02T01:00+01:00,1\n",
            ["--time-attribute", "datum"],
            "pace: by datum (text), which runs backwards in places: sorted, the oldest first; 2 h of readings in ",
        ),
        ("time,n\n1772326800000,1\n1772330400000,2\n1772334000000,3\n", [], "pace: by time (milliseconds); 2 h of"),
        ("time,n\n1772334000,3\n1772330400,2\n1772326800,1\n", [], "pace: by time, which runs backwards in places"),
        ("time;n\n03.02.2026;3\n01.02.2026;1\n02.02.2026;2\n", [], "pace: by time (text), which runs backwards"),
    ],
)
def test_the_oldest_reading_goes_first(
    broker: FakeBroker, tmp_path: Path, text: str, options: list[str], said: str
) -> None:
    path = tmp_path / "t.csv"
    path.write_text(text)
    result = replay(str(path), "--speed", FAST, *options)
    assert result.exit_code == 0
    assert [attributes["n"] for _, _, attributes in broker.published] == [1, 2, 3]
    assert said in result.stderr
    assert "\n3 readings published in " in result.stderr
    assert "could not be used" not in result.stderr  # all of them were
    broker.published.clear()
    assert replay(str(path), "--speed", FAST, "--limit", "2", *options).exit_code == 0
    assert [attributes["n"] for _, _, attributes in broker.published] == [1, 2]


def test_without_a_time_nothing_is_sent(broker: FakeBroker, tmp_path: Path) -> None:
    path = tmp_path / "t.jsonl"
    path.write_text('{"when": "2026-02-02T03:00Z", "n": 1}\n')
    result = replay(str(path), "--speed", "60")
    assert result.exit_code == 1
    assert "--speed has no times to follow: no reading has time; it may be in when" in result.stderr
    assert broker.published == []
    result = replay(str(path))
    assert result.exit_code == 0
    assert "the readings get the time of the replay: no reading has time; it may be in when" in result.stderr


def test_the_detected_table_format_is_reported(broker: FakeBroker, tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("Kai report\n\nort;n\nkai;1,5\nhof;n/a\n")
    result = replay(str(path))
    assert result.exit_code == 0
    assert "read as: semicolons, decimal commas, names in line 3\n" in result.stderr
    assert "t.csv:5: n is taken for no value: 'n/a'\n" in result.stderr
    assert [attributes for _, _, attributes in broker.published] == [{"ort": "kai", "n": 1.5}, {"ort": "hof"}]


def test_options_of_tables(broker: FakeBroker, tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_text("x\tn\n12\t1,234\n")
    assert replay(str(path)).exit_code == 1
    assert (
        replay(str(path), "--decimal", ",", "--text", "x", "--separator", "tab", "--names-in-line", "1").exit_code == 0
    )
    assert [attributes for _, _, attributes in broker.published] == [{"x": "12", "n": 1.234}]
    assert replay(str(path), "--separator", "ab").exit_code == 2


@pytest.mark.parametrize("text", ['{"n": 1}\n{"n": 2}\n', "n;ort\n1;kai\n2;hof\n"])
def test_standard_input(broker: FakeBroker, text: str) -> None:
    assert replay("-", stdin=text).exit_code == 0
    assert [attributes["n"] for _, _, attributes in broker.published] == [1, 2]


def test_the_made_up_city_ends_with_this_hour(broker: FakeBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actors.tools.commands.replay.time.time", lambda: 1_772_326_800 + 100.0)
    result = replay("demo", "--limit", "300", "--speed", FAST)
    assert result.exit_code == 0
    assert "a made-up city, its last year in " in result.stderr
    times = [attributes["time"] for _, _, attributes in broker.published]
    assert len(times) == 300
    assert times[0] == 1_772_326_800 - (365 * 24 - 1) * 3600
    assert times[-1] == times[0] + 2 * 3600


@pytest.fixture
def damaged(tmp_path, monkeypatch):
    """Return a table whose last line, far beyond the sample, is not UTF-8."""
    monkeypatch.setattr(contents, "SAMPLE_BYTES", 100)
    path = tmp_path / "t.csv"
    path.write_bytes(b"time,site\n" + (b"1772326800," + b"x" * 1_000 + b"\n") * 3_000 + b"1772326800,Plze\xf2\n")
    return path


def test_an_encoding_error_that_the_scan_finds_publishes_nothing(broker, damaged):
    result = replay(str(damaged))
    assert (result.exit_code, broker.published) == (1, [])
    assert f"Error: {damaged}:3002: not UTF-8" in result.stderr
    assert "warning" not in result.stderr


def test_a_later_encoding_error_comes_with_the_count(broker, damaged):
    result = replay(str(damaged), "--time-attribute", "")  # so nothing is scanned
    assert result.exit_code == 1
    assert broker.published
    assert f"{len(broker.published):,} readings published in " in result.stderr
    assert f"Error: {damaged}:3002: not UTF-8" in result.stderr


def test_several_files_and_folders_are_scanned_first_and_paced_as_one(broker: FakeBroker, tmp_path: Path) -> None:
    (tmp_path / "year").mkdir()
    (tmp_path / "year" / "a.csv").write_text("time;n\n13.01.2025 10:00;1\n15.01.2025 10:00;3\n")
    (tmp_path / "year" / "notes.pdf").write_text("")
    pq.write_table(pa.table({"time": [datetime(2025, 1, 14)], "n": [2]}), tmp_path / "b.parquet")
    paths = [str(tmp_path / "year"), str(tmp_path / "b.parquet"), "--timezone", "Europe/Madrid"]
    for options, order in (([], [1, 3, 2]), (["--speed", FAST], [1, 2, 3]), (["--limit", "1"], [1])):
        broker.published.clear()
        result = replay(*paths, *options)
        assert (result.exit_code, [attributes["n"] for _, _, attributes in broker.published]) == (0, order)
    assert "left out 1 file of another or an unclear format: " in result.stderr
    assert broker.published[0][2]["time"] == "2025-01-13T09:00:00Z"
    broker.published.clear()
    (tmp_path / "c.csv").write_text("time,n\n2025-01-16,4\n,5\n")
    result = replay(*paths, str(tmp_path / "c.csv"))
    assert (result.exit_code, broker.published) == (1, [])
    assert "c.csv: reading 2 has no time" in result.stderr
