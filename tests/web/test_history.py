"""Tests reading history against plain Python: downsampling, permissions, crashes and spreadsheet-safe CSV."""

import asyncio
import contextlib
import csv
import io
import json
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
from collections import defaultdict
from datetime import datetime
from statistics import fmean
from zoneinfo import ZoneInfo

import aiohttp
import msgspec
import pytest

from actors.broker.storage.users_file import write_users
from actors.services.web.history import follower, index, routes
from actors.services.web.output import attributes_in
from actors.services.web.site import Site
from cluster.output.rows import Row, table_of
from cluster.readings.reading import Reading
from cluster.testing import LocalCluster
from cluster.wire.content import About, Content, content_attributes
from tests.support.web.browser import served
from tests.support.web.history import ACCEPTED_US, START, config_of, public_history, reading, recent, values, write

HOUR, DAY = 3_600, 86_400


@pytest.fixture
def history(tmp_path):
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        yield history


@contextlib.asynccontextmanager
async def server(folder):
    async with (
        LocalCluster() as cluster,
        served(Site(config_of(folder), cluster.connect)) as url,
        aiohttp.ClientSession(url) as http,
    ):
        while (await (await http.get("/history?station=&quantity=no2")).json())["filling"]:
            await asyncio.sleep(0.01)
        yield http


@pytest.mark.full
async def test_readings_hours_and_days_equal_plain_evaluation_also_after_a_second_replay(
    tmp_path, history, monkeypatch
):
    monkeypatch.setattr(follower, "STEP_ROWS", 500)
    rng = random.Random(1)
    times = [*sorted(rng.sample(range(1, 100 * DAY), 3_000)), 100 * DAY]
    given = {seconds: rng.uniform(0, 200) for seconds in times}
    hours, days = defaultdict(list), defaultdict(list)
    for seconds, value in given.items():
        hours[(seconds - 1) // HOUR].append(value)
    for hour, some in hours.items():  # the clocks change on 26 March
        days[datetime.fromtimestamp(START + hour * HOUR, ZoneInfo("Europe/Madrid")).date()].append(fmean(some))
    for slot in (0, 1):
        write(tmp_path, [reading(*one) for one in given.items()] + [reading(0, 1, "Other")], slot)
        assert await values(history) == [value for seconds, value in given.items() if seconds > 93 * DAY]
        step_s, points = await history.chart("Retiro", "no2", 40)
        assert step_s == HOUR
        assert points == [
            ((START + (hour + 1) * HOUR) * 1000, pytest.approx(fmean(some)), min(some), max(some))
            for hour, some in hours.items()
            if hour >= 60 * 24
        ]
        assert await values(history, 365) == pytest.approx([fmean(some) for some in days.values()])


def test_attributes_are_read_exactly_from_any_part_of_a_table():
    rng, kinds = random.Random(1), [None, True, 1, 1.0, -(2**63), 2**64 - 1, 10**15, "", "ñ"]
    given = [{name: rng.choice(kinds) for name in rng.sample("abcd", rng.randrange(5))} for _ in range(700)]
    table = table_of(0, [Row(n, 1, "p", 1, n, None, 0, 0, one, [], []) for n, one in enumerate(given)])
    assert json.dumps(list(attributes_in(table[33:650])), sort_keys=True) == json.dumps(given[33:650], sort_keys=True)


async def test_the_publishers_clock_dates_a_reading_without_a_time_only_on_request(tmp_path, history):
    untimed = {"station": "buffered", "no2": 2}
    write(tmp_path, [reading(5, 1), untimed], published_us=START * 10**6)
    write(tmp_path, [untimed | {"station": "no clock"}])
    web = msgspec.convert({"readings": {"time_published": True}}, type(history.config.web))
    with contextlib.closing(public_history(msgspec.structs.replace(history.config, web=web), ["no2"])) as asked:
        for one, buffered_s in ((history, ACCEPTED_US / 1e6), (asked, START)):
            await one.catch_up()
            times = {found.station: found.time_s for found in await recent(one, "no2", 0)}
            assert times == {"Retiro": START + 5, "buffered": buffered_s, "no clock": ACCEPTED_US / 1e6}


async def test_a_poll_without_new_rows_does_not_open_the_index(tmp_path, history, monkeypatch):
    write(tmp_path, [reading(1, 1)])
    for _ in range(2):
        await history.catch_up()
    with monkeypatch.context() as patch:
        patch.setattr(sqlite3, "connect", None)
        await history.catch_up()
    write(tmp_path, [reading(2, 2)])
    assert await values(history) == [1, 2]


async def test_a_reading_that_is_months_late_does_not_replace_its_hour(tmp_path, history):
    write(tmp_path, [reading(10, 10), reading(20, 30), reading(50 * DAY, 1)])
    assert await values(history, 60) == [20, 1]
    write(tmp_path, [reading(30, 999)])
    assert await values(history, 60) == [20, 1]


async def test_the_last_readings_of_each_station_are_bounded(tmp_path, history):
    write(tmp_path, [reading(hour * HOUR, hour) for hour in range(30)])
    write(tmp_path, [reading(minute * 60, 5, "Fast") for minute in range(1, 1_000)])
    await history.catch_up()
    assert sorted(await recent(history, "no2", 0)) == [
        Reading("Fast", "no2", 5, START + 999 * 60, 40.4, -3.7),
        Reading("Retiro", "no2", 29, START + 29 * HOUR, 40.4, -3.7),
    ]
    assert [one.value for one in await recent(history, "no2", DAY)] == [*[5] * 17, *range(6, 30)]


async def test_what_is_no_reading_or_beyond_a_limit_is_left_out(tmp_path, history, monkeypatch, caplog):
    monkeypatch.setattr(index, "SERIES_MAX", 1)
    odd = [reading(0, 1, None), reading(0, 1, "x" * 257), reading(1, "high"), reading(2, 1.7e308), reading(-6e10, 1)]
    write(tmp_path, [*odd, reading(3, 7, secret=1), reading(3, 8, "Second")])
    write(tmp_path, [reading(4, 9)], publisher="condition/smog")
    assert await values(history) == [7]
    assert len(await recent(history, "no2", 0)) == 1
    assert await recent(history, "secret", 0) == []
    assert "as many stations" in caplog.text


async def test_a_device_key_changes_neither_names_nor_the_index_and_a_will_is_no_reading(tmp_path, history):
    will = content_attributes(Content(about=About("will")), 4096)
    write(tmp_path, [reading(1, 4, customer="a"), reading(2, -20, customer="b"), reading(3, 0, customer="a") | will])
    keyed = public_history(msgspec.structs.replace(history.config, device_key=("customer", "station")), ["no2"])
    await history.catch_up()
    assert {one.station: one.value for one in await recent(keyed, "no2", 0)} == {"Retiro": -20}
    keyed.close()


async def test_visitors_see_only_what_the_pages_user_may_receive_now(tmp_path, history):
    def permit(receive, user="portal"):
        text = f"roles: {{r: {{receive: {receive}}}}}\nusers: {{{user}: {{role: r, certificate: c}}}}\n"
        write_users(tmp_path / "users.yaml", text)

    write(tmp_path, [reading(1, 1, public=True), reading(2, 2, public=False), reading(3, 3)])
    assert await values(history) == [1, 2, 3]
    permit("(((")
    assert await values(history) == []
    permit("public == true")
    assert await recent(history, "no2", 0) == []
    assert await values(history) == [1]
    permit("all", user="somebody-else")
    assert await values(history) == []
    shutil.rmtree(tmp_path / "output")
    permit("all")
    assert await values(history) == [1, 2, 3]


async def test_a_new_quantity_a_new_output_and_a_damaged_file_are_read_from_the_beginning(tmp_path, history):
    write(tmp_path, [reading(1, 1, o3=50)])
    assert await values(history) == [1]
    with contextlib.closing(public_history(config_of(tmp_path), ["no2", "o3"])) as wider:
        assert await values(wider, quantity="o3") == [50]
    shutil.rmtree(tmp_path / "output")
    write(tmp_path, [reading(2, 2), reading(3, 3)], accepted_us=ACCEPTED_US + 1)
    assert await values(history) == [1, 2, 3]
    (file,) = (tmp_path / "history").glob("*.sqlite")
    file.write_bytes(b"damaged" * 1_000)
    assert await history.past("no2", DAY) == {}
    assert await values(history) == [2, 3]


KILLED_WHILE_FILLING = """
import asyncio, itertools, os, signal, sqlite3, sys
from actors.services.web.history import follower
from cluster.config import config_from
from tests.support.web.history import public_history

folder, fatal, after = sys.argv[1:]
count, connect = itertools.count(), sqlite3.connect

def see(statement):
    if fatal in statement and next(count) == int(after):
        os.kill(os.getpid(), signal.SIGKILL)

def traced(*arguments, **options):
    database = connect(*arguments, **options)
    database.set_trace_callback(see)
    return database

sqlite3.connect, follower.STEP_ROWS = traced, 70
asyncio.run(public_history(config_from({"data_directory": folder, "output": {"path": "output"}}), ["no2"]).catch_up())
"""


@pytest.mark.slow
async def test_sigkill_while_it_fills_loses_and_duplicates_nothing(tmp_path, history):
    write(tmp_path, [reading(n * 600, n) for n in range(1, 601)])
    for statement, after, saved in (("into main.reading", 100, 70), ("into main.hour", 30, 210), ("into upto", 1, 280)):
        command = [sys.executable, "-c", KILLED_WHILE_FILLING, tmp_path, statement, str(after)]
        assert subprocess.run(command).returncode == -signal.SIGKILL
        assert (await recent(history, "no2", 0))[0].value == saved
    assert await values(history) == list(range(1, 601))
    with index.transaction(next((tmp_path / "history").glob("*.sqlite"))) as opened:
        assert [hour.value for hour in opened.hours(1, 0, 2**60)] == [6 * n + 3.5 for n in range(100)]


async def test_a_request_gets_its_points_or_a_reason(tmp_path, monkeypatch):
    write(tmp_path, [reading(0, 1.5), reading(HOUR, 2)])
    async with server(tmp_path) as http:
        answer = await (await http.get(f"/history?station=Retiro&quantity=no2&days=1&until={START}")).json()
        points = {"step": 0, "times": [START], "values": [1.5], "lows": [1.5], "highs": [1.5]}
        assert answer == points | {"complete": True, "filling": False}
        monkeypatch.setattr(routes, "WAITING_PER_ADDRESS", 0)
        for query, status, named in [
            ("quantity=no2", 400, "station"),
            ("station=a&quantity=no2&days=2001", 400, "days"),
            ("station=a&quantity=no2&until=nan", 400, "until"),
            ("station=a&quantity=lat", 404, "or add it to web.quantities"),
            ("station=a&quantity=no2", 503, "too many"),
        ]:
            answer = await http.get(f"/history?{query}")
            assert (answer.status, named in (await answer.json())["error"]) == (status, True), query


async def test_names_stay_text_in_the_sheet_and_in_its_file_name(tmp_path):
    names = ["=1+1", " @SUM(A1)", "a;=1+1;", 'a";"-1', "\t+1\r\n=2", "../..\\x\u202evsc.exe", "' or 1 --", "東" * 256]
    write(tmp_path, [reading(0, 4.5, name) for name in [*names, "Pza. de España"]])
    async with server(tmp_path) as http:
        for name in [*names, "Pza. de España"]:
            answer = await http.get("/history.csv", params={"station": name, "quantity": "no2"})
            text, file_name = (await answer.read()).decode("utf-8-sig"), answer.content_disposition.filename
            for separator in "\t;,":
                _, row = csv.reader(io.StringIO(text), delimiter=separator)
                assert not [cell for cell in row if re.match(r"\s*[-=+@]", cell)], name
            assert re.fullmatch(r"\w[\w-]{0,40}\.csv", file_name)
        assert row == ["Pza. de España", "no2", "2017-01-01T01:00:00+01:00", "reading", "4.5", "4.5", "4.5"]
        assert file_name == "Pza-de-España-no2-7d.csv"


async def test_an_answer_has_what_the_output_has_or_reports_that_the_history_is_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(follower, "POLL_S", 3600)
    monkeypatch.setattr(routes, "WAIT_LIMIT_S", 60)
    chart, sheet = (f"/history{kind}?station=Retiro&quantity=no2" for kind in ("", ".csv"))
    async with server(tmp_path) as http:
        write(tmp_path, [reading(0, 1.5)])
        answer = await (await http.get(chart)).json()
        assert (answer["values"], answer["filling"]) == ([1.5], False)
        write(tmp_path, [reading(HOUR, 2.5)])
        assert "2.5" in await (await http.get(sheet)).text()

        async def fails(*_):
            raise OSError("the output cannot be read")

        async def never_ends(*_):
            await asyncio.Event().wait()

        for catch_up, wait_limit_s in ((fails, 60), (never_ends, 0.01)):
            monkeypatch.setattr(follower.History, "catch_up", catch_up)
            for name in ("WAIT_LIMIT_S", "CSV_WAIT_LIMIT_S"):
                monkeypatch.setattr(routes, name, wait_limit_s)
            for path in (chart, "/track?station=Retiro"):
                assert (await (await http.get(path)).json())["filling"]
            refused = await http.get(sheet)
            assert (refused.status, await refused.json()) == (503, {"error": routes.BEHIND})
