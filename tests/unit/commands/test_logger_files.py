"""`replay` and `check` give a logger's readings the file's times, or refuse. Real layouts, invented values."""

import io
import json
import re
import shlex

import pytest
from click.testing import CliRunner

import cluster.client
from actors.cli import main
from actors.tools.demo.city import city_year
from actors.tools.demo.oracle import Source
from cluster.helpers.timestamps import iso_text
from cluster.payloads.reading_time import reading_time_s
from cluster.readings import CsvFile, ReadingsError
from tests.support.clients.fake_broker import FakeBroker

NIGHT = ("2026-03-14T23:00:00Z", "2026-03-15T00:00:00Z")


@pytest.fixture
def broker(monkeypatch):
    fake = FakeBroker()
    monkeypatch.setattr(cluster.client, "connect", fake.connect)
    monkeypatch.setattr("time.time", lambda: 1_800_000_000.0)  # January 2027
    return fake


@pytest.fixture
def run(tmp_path, broker):
    def run(text, *words):
        (tmp_path / "log.txt").write_text(text, encoding="utf-8")
        words = [str(tmp_path / "log.txt") if word == "FILE" else word for word in words]
        return CliRunner().invoke(main, words, input=text, catch_exceptions=False)

    return run


def stored(broker):
    """Return the time and the temperature that a broker would store for each published reading."""
    return [(iso_text(round(reading_time_s(one, 1.8e9) * 1e6)), one["t"]) for _, _, one in broker.published]


LAYOUTS = {
    "day first": ("time,t\n14.03.2026 23:00,1.5\n15.03.2026 00:00,2.5\n",),
    "two digits of the year last": ("time,t\n14/03/26 23:00,1.5\n15/03/26 00:00,2.5\n",),
    "two digits of the year first": ("time,t\n26/03/14 23:00,1.5\n26/03/15 00:00,2.5\n", "--dates", "year-first"),
    "am and pm, day first": ("Date/Time,t\n14/03/2026 11:00:00 PM,1.5\n15/03/2026 12:00:00 AM,2.5\n",),
    "am and pm, year first": ("Timestamp,t\n2026-03-14 11:00 PM,1.5\n2026-03-15 12:00 AM,2.5\n",),
    "a zone in the header": (
        '"Plot"\n"#","Date Time, GMT-05:00",t\n1,03/14/26 06:00:00 PM,1.5\n2,03/14/26 07:00:00 PM,2.5\n',
    ),
    "local time": ("time,t\n2026-03-15 00:00,1.5\n2026-03-15 01:00,2.5\n", "--timezone", "Europe/Madrid"),
    "named months": ('when,t\n14-Mar-26 23:00,1.5\n"March 15, 2026 00:00",2.5\n',),
    "digits": ("STATION;MEASURED;t\n  7001;2026031423;  1.5\n  7001;2026031500;  2.5\n",),
    "digits with minutes": ("time,t\n202603142300,1.5\n202603150000,2.5\n",),
    "short digits": ("time,t\n2603142300,1.5\n2603150000,2.5\n", "--dates", "year-first"),
    "date and time": ("Date,Time,t\n2026-03-14,23:00:00,1.5\n2026-03-15,00:00:00,2.5\n",),
    "the end of a day": ("date,time,t\n14-03-2026,23:00,1.5\n14-03-2026,24:00,2.5\n",),
    "date and hour": ("Datum;Hour;t\n20260314;23;1,5\n20260315;0;2,5\n",),
    "named columns": ("a,b,t\n2026-03-14,23:00,1.5\n2026-03-15,0:00,2.5\n", "--time-attribute", "a+b"),
    "a buoy": (
        "#YY  MM DD hh mm   t  WVHT\n#yr  mo dy hr mn degC    m\n"
        "2026 03 14 23 00 1.5  0.3\n2026 03 15 00 00 2.5   MM\n",
    ),
    "a commented header": ("# Mast 7, north\n# year month day hour t\n 26 3 14 23 1.5 \n 26 3 15 0 2.5 \n",),
    "two aligned columns": ("time        t\n1773529200  1.5\n1773532800  2.5\n",),
    "many comments": ("# a, b\n" * 500 + "day\tt\n20d\t14n\n2026-03-14 23:00\t1.5\n# gap\n2026-03-15 00:00\t2.5\n",),
    "many notes": (
        "Serial:\n7\nUnit,C\nRate,1 h\nSite:\nhill\nBy,me\nDate,Time,t\n3/14/2026,23:00,1.5\n3/15/2026,0:00,2.5\n",
    ),
    "unknown units": ("TIMESTAMP,t\nyyyy-mm-dd,Celsius\n2026-03-14 23:00,1.5\n2026-03-15 00:00,2.5\n",),
    "a table about the logger": (
        "make,Acme\nversion,2.4\nrate,3600\ntime,t\n2026-03-14 23:00,1.5\n2026-03-15 00:00,2.5\n",
    ),
    "a separator after the names alone": ("Time\tDate\tt\t\n23:00\t14.03.2026\t1.5\n00:00\t15.03.2026\t2.5\n",),
    "pandas": (",t\n2026-03-15 00:00:00+01:00,1.5\n2026-03-15 01:00:00+01:00,2.5\n",),
    "Unix time with a unit": ("77\nTime (sec),  t\n1773529200,+1.5\n1773532800,+2.5\n",),
    "dots in the time": ("Date;Time;t\n14.03.26;23.00.00;1.5\n15.03.2026;0.00.00;2.5\n", "--dates", "day-first"),
    "dots after an ISO date": ("time,t\n2026-03-15 04.30,1.5\n2026-03-15 05.30,2.5\n", "--timezone", "Asia/Kolkata"),
    "padded HHMM": ("Date,Time,t\n14.03.2026,2300,1.5\n15.03.2026,0000,2.5\n",),
    "a column for am and pm": ("Date,Time,AM/PM,t\n03/14/2026,11:00,PM,1.5\n03/15/2026,12:00,AM,2.5\n",),
    "a named column for am and pm": (
        "a,b,c,t\n2026-03-14,11,PM,1.5\n2026-03-15,12,AM,2.5\n",
        "--time-attribute",
        "a+b+c",
    ),
    "a and p": ("\t\tTemp\nDate\tTime\tt\n3/14/26\t11:00p\t1.5\n3/15/26\t12:00a\t2.5\n",),
    "a column of offsets": ("Date,Time,UTC Offset,t\n2026-03-15,00:00,+01:00,1.5\n2026-03-14,19:00,-05:00,2.5\n",),
    "an offset twice": ("time,tz,t\n2026-03-15T00:00+01:00,+01:00,1.5\n2026-03-15T00:00Z,+01:00,2.5\n",),
    "UTC and an offset": ("time_utc,utc_offset,t\n2026-03-14 23:00,+01:00,1.5\n2026-03-15 00:00,+01:00,2.5\n",),
    "a minimum": ("Date,Hour,Min,Max,t\n2026-03-14,23,7,12,1.5\n2026-03-15,0,9,13,2.5\n",),
    "rain": ("Date,Hour,mm,t\n2026-03-14,23,7,1.5\n2026-03-15,0,9,2.5\n", "--time-attribute", "Date+Hour"),
    "local time and UTC": (
        "Local time,UTC time,t\n2026-03-15 00:00,2026-03-14 23:00,1.5\n2026-03-15 01:00,2026-03-15 00:00,2.5\n",
    ),
    "UTC in the header": ("Time (UTC),t\n2026-03-14 23:00,1.5\n2026-03-15 00:00,2.5\n", "--timezone", "Europe/Berlin"),
    "a zone among the units": ("Timestamp,t\nUTC+01:00,degC\n2026-03-15 00:00,1.5\n2026-03-15 01:00,2.5\n",),
    "one name for two fields": ("Timestamp         t   RH\n2026-03-14 23:00  1.5 40\n2026-03-15 00:00  2.5 41\n",),
    "one name and one value": ("time              t\n2026-03-14 23:00  1.5\n2026-03-15 00:00  2.5\n",),
    "Windows": ("Timestamp|t\n134180028000000000|1.5\n134180064000000000|2.5\n",),
    ".NET": ("time,t\n639091260000000000,1.5\n639091296000000000,2.5\n",),
    "midnight after the date": ("Date,Time,t\n2026-03-14 00:00:00,23:00,1.5\n2026-03-15 00:00:00,00:00,2.5\n",),
    "JSON": ('{"ts": 1773529200000, "t": 1.5}\n{"ts": 1773532800000, "t": 2.5}\n',),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_the_files_time_is_the_readings_time(run, broker, name):
    text, *options = LAYOUTS[name]
    for source in (["FILE"], ["FILE", "--speed", "1e12"], ["-"]):
        broker.published.clear()
        done = run(text, "replay", *source, *options)
        assert done.exit_code == 0, done.output
        assert stored(broker) == list(zip(NIGHT, (1.5, 2.5), strict=True))
        assert "time:    {} to {} (".format(*NIGHT) in done.stderr
    for at in ("", " at time"):
        done = run(text, "check", f"true then when t > 2 per all{at}", "--against", "FILE", *options)
        assert [json.loads(line)["time"] for line in done.stdout.splitlines() if line[0] == "{"] == [NIGHT[1]]
        assert "time:    {} to {} (".format(*NIGHT) in done.stderr


@pytest.mark.parametrize(
    ("cells", "said"),
    [
        (("02/03/2026 10:00", "02/03/2026 11:00"), "--dates day-first, --dates month-first"),
        (("13/03/2026 10:00", "03/14/2026 10:00"), "dates with the day first and dates with the month first"),
        (("26/03/14 23:00", "26/03/15 00:00"), "2014-03-26T23:00:00Z to 2015-03-26T00:00:00Z with the year last"),
        (("26/03/31 22:00", "26/03/31 23:00"), "--dates year-first"),
        (("2603142300", "2603150000"), "as a Unix time, which is implausible. Use --dates year-first"),
        (("14.03.2026 10:00-11:00", "14.03.2026 14:00-15:00"), "10:00-11:00'; export the times in ISO 8601"),
        (("2026-03-14 10:00-11:00", "2026-03-14 11:00-12:00"), "time has intervals"),
        (("46095.41", "46095.45"), "2026-03-14 in a spreadsheet"),
        (("2026-03-14 23:00 CET", "2026-03-15 00:00 CET"), "for example '2026-03-14 23:00 CET'; export the times"),
    ],
)
def test_doubtful_times_are_refused_where_they_matter(run, broker, cells, said):
    text = "time,t\n" + "".join(f"{cell},1\n" for cell in cells)
    asking = ("replay", "FILE", "--speed", "1e12"), ("replay", "-", "--timezone", "UTC")
    for words in (*asking, ("check", "true then silent 2h per all", "--against", "FILE")):
        done = run(text, *words)
        assert (done.exit_code, broker.published) == (1, [])
        assert said in done.stderr
    done = run(text, "check", "t > 0", "--against", "FILE")
    assert (done.exit_code, "matches: 2 of 2" in done.stdout, said in done.stderr) == (0, True, True)
    assert run(text, "replay", "FILE", "--time-attribute", "").exit_code == 0
    for path in ("FILE", "-"):
        done = run(text, "replay", path)
        assert (done.exit_code, said in done.stderr) == (1, True)
    assert tuple(str(one["time"]) for _, _, one in broker.published) == cells


@pytest.mark.parametrize(
    "reading",
    [
        {"time": "2026-03-15T00:00+01:00", "ts": 1_700_000_000},
        {"time": 1_773_529_200_000},
        {"time": 3600},
        {"time": "morning"},
        {"booted": "2026-03-14T23:00:00Z", "meter": 1_700_000_000},
    ],
)
def test_what_needs_no_conversion_is_published_as_written(run, broker, reading):
    assert run(f"{json.dumps(reading)}\n" * 2, "replay", "FILE").exit_code == 0
    assert [one for _, _, one in broker.published] == [reading] * 2


@pytest.mark.parametrize(
    ("text", "options", "said"),
    [
        ("time,t\n0,1\n60,2\n", [], "time counts from 0 to 60, which is no date"),
        (
            "time,t\n2026-10-25 02:30,1\n",
            ["--timezone", "Europe/Madrid"],
            "1 reading in an hour that the clock repeats",
        ),
        ("Time (UTC),t\n2026-03-14 08:00,1\n", ["--timezone", "Europe/Berlin"], "--timezone is not used"),
        ("time,time_utc\n2026-03-14 08:00,2026-03-14 08:00\n", [], "14T08:00:00Z (time, taken as UTC)"),
        ("time,t\n1985-03-14,1\n2026-03-14,2\n", [], "1985-03-14T00:00:00Z to 2026-03-14"),
        ("Fecha,HR\n2026-03-14,20\n2026-03-14,55\n", [], "14T00:00:00Z (Fecha, taken as UTC)"),
        ("time,at\n12,14.03.2026\n", ["--time-attribute", "at"], "time is renamed to time_in_file"),
    ],
)
def test_the_times_that_were_used_are_reported(run, text, options, said):
    done = run(text, "replay", "FILE", *options)
    assert done.exit_code == 0
    assert said in done.stderr


UNCLEAR = {
    "day or month": ("time,t\n02/03/2026 10:00,1\n03/03/2026 10:00,2\n", "'02/03/2026 10:00'", "--dates day-first"),
    "year or day": ("time,t\n26/03/14 10:00,1\n", "'26/03/14 10:00'", "--dates year-first"),
    "serial hours": ("Time,t\n46095.41,1\n46095.45,2\n", "2026-03-14 in a spreadsheet", "--dates unix"),
    "serial days": ("Date,t\n46095,1\n46096,2\n", "2026-03-14 in a spreadsheet", "--dates unix"),
    "serial timestamps": ("Timestamp,t\n46095.5,1\n46096.5,2\n", "2026-03-14 in a spreadsheet", "--dates unix"),
    "minutes or rain": ("Date,Hour,mm\n2026-03-14,23,7\n", "Date+Hour+mm", "--time-attribute Date+Hour"),
    "two columns": ("a,b\n2026-03-14,2026-03-15\n2026-03-15,2026-03-16\n", "a or b", "--time-attribute a"),
    "hour or humidity": ("Fecha,HR\n2026-03-14,20\n2026-03-15,18\n", "Fecha+HR", "--time-attribute Fecha"),
    "local or UTC": ("time,time_utc\n2026-03-14 08:00,2026-03-14 07:00\n", "time_utc", "--time-attribute time_utc"),
    "local beside UTC": ("time,time_utc\n2026-03-14 08:00,2026-03-14 07:00\n", "time_utc", "--timezone CET"),
    "a zone's name": ("Time (CET),t\n2026-03-14 08:00,1\n", "says 'CET'", "--timezone CET"),
    "a zone's column": ("time,UTC offset\n2026-03-14 08:00,1\n", "says 'UTC offset 1'", "--timezone CET"),
    "no date": ("time,t\n08:00,1\n09:00,2\n", "'08:00'", "--time-attribute ''"),
    "a word": ("time,t\n14.03.2026,1\nsoon,2\n", "reading 2 is 'soon'", "--time-attribute ''"),
    "an empty cell": ("time,t\n14.03.2026,1\n15.03.2026,2\n,3\n", "reading 3 has no time", "--time-attribute ''"),
    "an unset clock": ("time,t\n1970-01-01 00:05,1\n2026-03-14 08:00,2\n", "reading 1 is '1970", "--time-attribute ''"),
    "an unset GPS": ("time,t\n2026-03-14 08:00,1\n1980-01-06 00:00,2\n", "reading 2 is '1980", "--time-attribute ''"),
    "the future": ("time,t\n2027-06-01,1\n", "2027-06-01T00:00:00Z", "--time-attribute ''"),
}


@pytest.mark.parametrize("source", ["FILE", "-"])
@pytest.mark.parametrize(("text", "said", "remedy"), UNCLEAR.values(), ids=UNCLEAR)
def test_unclear_times_are_refused_before_anything_is_published(run, broker, source, text, said, remedy):
    done = run(text, "replay", source)
    assert (done.exit_code, broker.published) == (1, [])
    for words in ("log.txt: " if source == "FILE" else "stdin: ", said, remedy.removesuffix(" CET")):
        assert words in done.stderr
    assert run(text, "replay", source, *shlex.split(remedy)).exit_code == 0
    assert len(broker.published) == text.count("\n") - 1


@pytest.mark.parametrize(("text", "said", "remedy"), UNCLEAR.values(), ids=UNCLEAR)
def test_check_names_what_replay_refuses(run, text, said, remedy):
    done = run(text, "check", "t > 0", "--against", "FILE")
    assert (done.exit_code, said in done.stderr) == (0, True)


def test_a_time_that_the_zone_does_not_have_is_refused(run, broker):
    done = run("time,t\n28/03/2026 02:30,1\n29/03/2026 02:30,2\n", "replay", "FILE", "--timezone", "Europe/Berlin")
    assert (done.exit_code, broker.published) == (1, [])
    assert "reading 2 is '29/03/2026 02:30', which the clocks of Europe/Berlin skip" in done.stderr


def test_an_archive_keeps_the_midnight_at_which_gps_time_begins(run, broker):
    assert run("time,t\n1980-01-05 23:00,1\n1980-01-06 00:00,2\n", "replay", "FILE").exit_code == 0
    assert stored(broker) == [("1980-01-05T23:00:00Z", 1), ("1980-01-06T00:00:00Z", 2)]


def test_the_scan_covers_all_readings_within_the_limit(run, broker, monkeypatch):
    monkeypatch.setattr("actors.tools.commands.time_options.SAMPLE_READINGS", 1)
    done = run("time,t\n2026-03-14,1\n2026-03-15,2\nsoon,3\n", "replay", "FILE", "--limit", "3")
    assert (done.exit_code, broker.published) == (1, [])


def test_the_demo_refuses_a_table_whose_times_it_would_not_convert(tmp_path):
    (tmp_path / "a.csv").write_text("time,t\n02/03/2026 10:00,1\n")
    for opened in (Source(str(tmp_path / "a.csv")).open, lambda: city_year(str(tmp_path / "a.csv"))):
        with pytest.raises(ReadingsError, match=r"estaciones\.csv"):
            opened()


@pytest.mark.parametrize("date", ["2026-03-14", "14.03.2026"])
@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("Time", ("10:00-11:00", "11:00-12:00")),
        ("Uhrzeit", ("10:00:00-11:00:00", "11:00:00-12:00:00")),
        ("time", (930, 1000)),
        ("time", (3, 5)),
        ("Uhrzeit", ("9 Uhr", "10 Uhr")),
        ("Hour", (0, 15, 30, 100)),
        ("Hour", (10.25, 10.5)),
    ],
)
def test_an_unclear_time_of_day_is_refused_with_advice_that_works(run, broker, date, name, cells):
    text = f"Date;{name};t\n" + "".join(f"{date};{cell};1\n" for cell in cells)
    done = run(text, "replay", "FILE")
    assert (done.exit_code, broker.published) == (1, [])
    assert re.search(r"--time-attribute Date(?!\+)", done.stderr)
    assert run(text, "replay", "FILE", "--time-attribute", "Date").exit_code == 0
    assert set(stored(broker)) == {("2026-03-14T00:00:00Z", 1)}


def test_padded_parts_of_a_time_are_numbers(run, broker):
    assert run("YY MM DD hh id t\n2026 03 14 08 07 1.5\n2026 03 14 10 11 2.5\n", "replay", "FILE").exit_code == 0
    assert [(one["MM"], one["hh"], one["id"]) for _, _, one in broker.published] == [(3, 8, "07"), (3, 10, "11")]


@pytest.fixture
def slow_pipe(monkeypatch):
    """Make a pipe pause after each line."""
    monkeypatch.setattr("cluster.readings.contents._read", lambda stream, size: stream.readline())
    monkeypatch.setattr("cluster.readings.contents._silent", lambda stream: True)


def test_a_pipe_is_sampled_beyond_its_header(monkeypatch, slow_pipe):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"Date,t\n14.03.2026,1\n15.03.2026,2\n")))
    assert list(CsvFile("-").sample()) == [{"Date": "14.03.2026", "t": 1}]


def test_dates_after_a_pipes_first_part_have_one_order(run, broker, slow_pipe):
    text = "# a logger\ntime,t\n03/12/2026,1\n03/13/2026,2\n"
    done = run(text, "replay", "-")
    assert (done.exit_code, "--dates month-first" in done.stderr, broker.published) == (1, True, [])
    assert run("# a logger\ntime,t\n03/13/2026,1\n04/01/2026,2\n", "replay", "-").exit_code == 0
    assert [one["time"][:10] for _, _, one in broker.published] == ["2026-03-13", "2026-04-01"]


def test_a_pipe_ends_before_a_later_reading_without_a_time(run, broker, slow_pipe):
    done = run("time,t\n2026-03-14,1\n2026-03-15,2\nsoon,3\n2026-03-16,4\n", "replay", "-")
    assert (done.exit_code, [one["t"] for _, _, one in broker.published]) == (1, [1, 2])
    assert "stdin: time of reading 3 is 'soon'" in done.stderr


def test_a_clock_that_is_named_after_its_zone(run):
    done = run("DATE,MST,t\n3/14/2026,16:00,1\n3/14/2026,17:00,2\n", "replay", "FILE", "--timezone", "Etc/GMT+7")
    assert "{} to {} (DATE+MST, month-first, taken as Etc/GMT+7)".format(*NIGHT) in done.stderr


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("#A\taxis\t0\n#B\taxis\t1\n1\t14.03.2026 23:00\t1,5\n2\t15.03.2026 00:00\t2,5\n", "only comments above"),
        ("Date,Time,t\n46095,23:00,1\n", "Date+Time is not a timestamp, for example '46095 23:00'"),
        ("Timestamp,t\n14 März 2026,1\n", "Timestamp is not a timestamp"),
        ("made by : me\n" + "a note\n" * 11 + "2026/03/14 23:00 1.5 2\n" * 150, "most lines below it"),
    ],
)
def test_unclear_columns_are_refused(run, text, said):
    done = run(text, "replay", "FILE", "--speed", "1e12")
    assert (done.exit_code, said in done.stderr) == (1, True)


@pytest.mark.parametrize(
    "text",
    [
        '"time,t"\n"1,2.5"\n"2,3.5"\n',
        "hill mast\n1 2.5 3\n2 2.5\n3 2.5 3 4\n",
        "note\n" * 30 + "1;2;3;4\n" * 4 + "end\n",
    ],
)
def test_a_table_never_becomes_one_column(run, text):
    done = run(text, "check", "t > 0", "--against", "FILE")
    assert done.exit_code == 1
    assert "seems to have one column" in done.stderr


@pytest.mark.parametrize(
    "text", ["room name\nroom 1\nroom 2\n", "street\n12 Main St\n14 Oak Rd\n", "colour\n#ffeedd\nred\n"]
)
def test_one_column_of_text_stays(run, broker, text):
    assert run(text, "replay", "FILE").exit_code == 0
    name, *cells = text.splitlines()
    assert [one for _, _, one in broker.published] == [{name: cell} for cell in cells]
