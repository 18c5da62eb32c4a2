"""The PostgreSQL sink against a real server."""

import asyncio
import contextlib
import time
from datetime import UTC, datetime

import pytest

from actors.services.sinks.consumer import DeliveryError
from actors.services.sinks.postgres_ledger import DEFINITION, PAGE, PAGES
from tests.integration.actors.services.sinks.postgres_support import batch, stored, write
from tests.support.brokers.edge import edge_broker
from tests.support.sinks import letters, notification, numbered, publish, query, running
from tests.support.waiting import until


def test_redeliveries_and_a_second_process_write_nothing_twice(store_url):
    async def scenario():
        await write(store_url, batch(1, 4))
        await asyncio.gather(*(write(store_url, batch(2, end)) for end in (9, 6, 3, 9)))

    asyncio.run(scenario())
    assert stored(store_url) == list(range(1, 9))


def test_positions_that_are_used_again_are_not_skipped(store_url):
    asyncio.run(write(store_url, batch(1, 3)))
    asyncio.run(write(store_url, batch(1, 2), session="new"))
    asyncio.run(write(store_url, batch(2, 3, time_us=1_800_000_000_000_000)))  # after a restore from a backup
    assert stored(store_url) == [1, 1, 2, 2]


@pytest.mark.parametrize("time_us", [1_600_000_000_000_000, 1_700_000_000_000_000])
def test_clones_of_one_disk_skip_only_their_own_rows_whatever_their_clocks(store_url, time_us):
    clone = [notification(n, time_us, n=-n) for n in range(1, 200)]
    for rows in (batch(1, 301), clone[:50], batch(100, 301), clone):
        asyncio.run(write(store_url, rows))
    assert stored(store_url) == [*range(-199, 0), *range(1, 301)]


def test_the_ledger_reuses_its_pages(store_url):
    rows = [notification(1 + lap * PAGE * PAGES, n=lap) for lap in range(3)]
    for part in (rows[:1], rows[1:], rows[2:]):
        asyncio.run(write(store_url, part))
    assert (stored(store_url), query(store_url, "SELECT count(*) FROM kittiwake_sinks")) == ([0, 1, 2], [(2,)])


def test_the_position_that_an_earlier_release_stored_is_respected(store_url):
    query(store_url, DEFINITION.format("kittiwake_sinks"))
    query(store_url, """INSERT INTO kittiwake_sinks VALUES ('a', 's', 4, 1700000000, '{"2": "refused"}')""")
    for rows in (batch(1, 4), batch(4, 7), batch(1, 7)):
        asyncio.run(write(store_url, rows))
    assert stored(store_url) == [2, 5, 6]


def test_an_earlier_releases_position_skips_no_new_reading_on_a_clock_that_is_behind(store_url):
    query(store_url, DEFINITION.format("kittiwake_sinks"))
    query(store_url, f"INSERT INTO kittiwake_sinks VALUES ('a', 's', 4, {time.time() + 86_400})")
    rows = batch(1, 4)
    rows[0].redelivered = True
    asyncio.run(write(store_url, rows))
    assert stored(store_url) == [2, 3]


def test_bad_rows_are_rejected_again_after_a_crash(store_url):
    query(store_url, "CREATE TABLE r (n bigint CHECK (n <> 7) UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    rows = batch(1, 10)
    rows[1:4] = notification(2, n="many"), notification(3, n=1e30), notification(4, n=1)
    for _ in range(2):
        rejected = asyncio.run(write(store_url, rows))
        assert list(rejected) == [2, 3, 4, 7]
        assert "bigint" in rejected[2]
        assert stored(store_url) == [1, 5, 6, 8, 9]


def test_names_and_values_stay_data(store_url):
    odd, text = 'a"; %s --', "x\t\\N\n'); --"
    columns = {odd: "text", "time": "timestamptz", "count": "integer", "door": "text", "absent": "float8", "j": "jsonb"}
    one = notification(1, **{odd: text}, time=1_600_000_000_000, count=5.0, door=True, j="k", rest=text)
    query(store_url, 'CREATE SCHEMA "s%"')
    assert asyncio.run(write(store_url, [one], table="s%.My Table", columns=columns)) == {}
    assert query(store_url, 'SELECT * FROM "s%"."My Table"') == [
        ("p", 1, text, datetime.fromtimestamp(1_600_000_000, UTC), 5, "true", None, "k", {"rest": text})
    ]


def test_a_time_that_is_ambiguous_or_beyond_the_calendar_is_rejected(store_url):
    times = ["2026-03-02T10:00:00.5+01:00", "02/03/2026", 1e300, True, "yesterday"]
    rows = [notification(position, seen=one) for position, one in enumerate(times, 1)]
    assert list(asyncio.run(write(store_url, rows, columns={"seen": "timestamptz"}))) == [2, 3, 4, 5]
    assert query(store_url, "SELECT seen FROM r") == [(datetime(2026, 3, 2, 9, 0, 0, 500_000, UTC),)]


def test_a_trial_leaves_nothing_behind(store_url):
    assert asyncio.run(write(store_url, batch(1, 2), is_trial=True)) == {}
    assert query(store_url, "SELECT to_regclass('r'), to_regclass('kittiwake_sinks')") == [(None, None)]
    with pytest.raises(DeliveryError, match="does not exist"):
        asyncio.run(write(store_url, batch(1, 2), columns={"n": "flaot8"}))


@pytest.mark.full
def test_a_sink_survives_lost_connections_scaling_and_a_fresh_cluster(store_url, tmp_path):
    sinks = {"a": {"filter": "exists n", "postgres": {"url": store_url, "table": "r", "columns": {"n": "bigint"}}}}

    async def scenario():
        async with edge_broker(tmp_path / "first", sinks=sinks) as broker, running(broker, "a") as sink:
            await publish(broker, [*numbered(1000), {"n": "bad"}])
            await until(lambda: sink.progress.delivered == 1000 and letters(broker))
            query(store_url, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name ~ 'sink'")
            await asyncio.gather(publish(broker, numbered(1000, 2000)), broker.admin.replace("connection_point", 0))
            await until(lambda: len(stored(store_url)) >= 2000)
            assert [one["attributes"] for one in letters(broker)] == [{"n": "bad"}]
        async with edge_broker(tmp_path / "second", sinks=sinks) as broker, running(broker, "a") as sink:
            await publish(broker, numbered(2000, 2010))
            await until(lambda: sink.progress.delivered == 10)

    asyncio.run(scenario())
    assert stored(store_url) == list(range(2010))


def test_a_sink_whose_session_has_ended_writes_the_next_session_once(tmp_path, store_url):
    sinks = {"a": {"filter": "exists n", "postgres": {"url": store_url, "table": "r", "columns": {"n": "bigint"}}}}

    async def scenario():
        async with contextlib.AsyncExitStack() as stack:
            async with edge_broker(tmp_path, sinks=sinks) as broker:
                runner = await stack.enter_async_context(running(broker, "a"))
                await publish(broker, numbered(5))
                await until(lambda: runner.progress.delivered == 5)
            for file in tmp_path.glob("*.db*"):
                file.unlink()
            async with edge_broker(tmp_path, sinks=sinks) as broker:
                while not any(one["subscriptions"] for one in (await broker.admin.clients())["clients"]):
                    await asyncio.sleep(0.01)
                await publish(broker, numbered(5, 8))
                await until(lambda: runner.progress.delivered == 8)
                assert "session has ended" in runner.progress.error
                await stack.aclose()

    asyncio.run(scenario())
    assert stored(store_url) == list(range(8))


@pytest.mark.parametrize("columns", [{"n": "int8"}, {"n": "int8", "time": "timestamptz"}])
def test_a_row_has_the_time_of_the_device_else_of_the_gateway_else_of_its_arrival(store_url, columns):
    stamps = [{"time": 1_699_999_000, "edge.time": 1_699_999_500.5}, {"edge.time": 1_699_999_500.5}, {}]
    asyncio.run(write(store_url, [notification(n, n=n, **one) for n, one in enumerate(stamps, 1)], columns=columns))
    times = [time.timestamp() for (time,) in query(store_url, "SELECT time FROM r ORDER BY n")]
    assert times == [1_699_999_000, 1_699_999_500.5, 1_700_000_000]
