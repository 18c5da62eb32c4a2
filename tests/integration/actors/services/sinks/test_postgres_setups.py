"""The PostgreSQL sink with prepared tables, minimal grants, other encodings, a pooler and standbys."""

import asyncio
import os
import re
import time
from pathlib import Path

import psycopg
import pytest
from yarl import URL

from actors.services.sinks.consumer import DeliveryError, UndeliverableError
from actors.services.sinks.postgres import PostgresDestination
from bench.common.servers import PostgresServer, find_program, serving, unused_port
from cluster.config.sinks import PostgresSink
from tests.integration.actors.services.sinks.postgres_support import batch, stored, write
from tests.support.metrics.pipeline_dashboard import dashboard_rows
from tests.support.outside import needs_programs
from tests.support.sinks import notification, query

MANUAL = Path(__file__).parents[5] / "docs/reference/sinks-storing.md"


def destination(url):
    return PostgresDestination("a", PostgresSink("r", url, columns={"n": "bigint"}), "s")


def test_null_characters_are_removed(store_url):
    one = notification(text="A\0", j="B\0", **{"rest\0": "C\0\\u0000\\\0"})
    assert asyncio.run(write(store_url, [one], columns={"text": "text", "j": "jsonb"})) == {}
    assert query(store_url, "SELECT text, j, attributes FROM r") == [("A", "B", {"rest": "C\\u0000\\"})]


@pytest.mark.parametrize(
    ("attributes", "expected"),
    [
        ({"j.speed": 3, "j.gusts.1.v": 6, "j.gusts.0.v": 5, "jam": 1}, {"speed": 3, "gusts": [{"v": 5}, {"v": 6}]}),
        ({"j.0": 1, "j.1": 2}, [1, 2]),
        ({"j.t.unit": "Cel", "j.t": 1, "j.1": 2}, {"t.unit": "Cel", "t": 1, "1": 2}),
        ({"jam": 1}, None),
    ],
)
def test_a_json_column_gets_the_nested_object_of_its_name(store_url, attributes, expected):
    query(store_url, "CREATE TABLE r (j jsonb)")
    asyncio.run(write(store_url, [notification(**attributes)], columns={"j": "jsonb"}))
    assert query(store_url, "SELECT j, attributes FROM r") == [(expected, attributes)]


def test_only_a_new_table_gets_an_index_on_its_time(store_url):
    query(store_url, "CREATE TABLE prepared ()")
    for table in ("r", "r", "prepared"):
        asyncio.run(write(store_url, batch(1, 2), table=table))
    assert query(store_url, "SELECT indexname FROM pg_indexes WHERE tablename IN ('r', 'prepared')") == [
        ("r_time_idx",)
    ]


def test_the_dashboard_takes_any_name_and_limits_its_lines(store_url):
    keys = [f'Pipe {number}"' for number in range(30)]
    numbers = ", ".join(f"1 AS {name}" for name in ("readings", "mean", "min", "max", "sum"))
    columns = f"'a' AS source, unnest(ARRAY{keys}) AS key, 'it''s \"x\"' AS quantity, now() AS start, {numbers}"
    query(store_url, f"SELECT {columns} INTO kittiwake_aggregates; SELECT 'a' AS source INTO kittiwake_positions")
    *_, lines, _, ((_, _, senders),) = dashboard_rows(store_url, "a", 'it\'s "x"', keys)
    assert ({key for _, key, _ in lines}, senders) == (set(keys[:20]), 30)


def test_no_name_of_a_device_or_quantity_becomes_part_of_the_dashboards_sql(store_url):
    keys = ["Till US$2(north)", "hall--2", "a/*b*/c", "$__time(a)", "${table}", "o'clock\\", "Chamberí", ""]
    with psycopg.connect(store_url) as connection:
        connection.execute("SELECT 'a' AS source INTO kittiwake_positions")
        connection.execute(
            "CREATE TABLE kittiwake_aggregates (key text, quantity text, source text DEFAULT 'a', start timestamptz "
            "DEFAULT now(), readings int DEFAULT 1, mean float8, min float8, max float8, sum float8)"
        )
        rows = [(key, quantity) for key in [*keys, "other"] for quantity in ("US$2(a)--b", "t")]
        connection.cursor().executemany("INSERT INTO kittiwake_aggregates VALUES (%s, %s)", rows)
    *_, lines, _, ((_, readings, _),) = dashboard_rows(store_url, "a", "US$2(a)--b", keys)
    assert (sorted(key for _, key, _ in lines), readings) == (sorted(keys), len(keys))


def test_another_encoding_refuses_only_the_row_that_it_cannot_store(store_url, postgres_server):
    query(store_url, "CREATE DATABASE latin ENCODING 'LATIN1' TEMPLATE template0")
    url, rows = postgres_server.url("latin"), [notification(1, n=1, s="€"), notification(2, n=2, s="é")]
    assert list(asyncio.run(write(url, rows))) == [1]
    assert query(url, "SELECT attributes ->> 's' FROM r") == [("é",)]


def test_prepared_names_are_matched_and_unfilled_columns_are_logged(store_url, caplog):
    query(store_url, "CREATE TABLE R (id serial, Temp float8, other text)")
    asyncio.run(write(store_url, [notification(Temp=1.5)], table="R", columns={"Temp": "float8"}))
    assert query(store_url, "SELECT temp FROM r") == [(1.5,)]
    assert "omits them: other" in caplog.text


def test_the_manuals_grants_suffice_also_under_row_level_security(store_url):
    query(store_url, "CREATE USER sink; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    url, columns = str(URL(store_url).with_user("sink")), {"truck": "text", "temp": "float8"}
    with pytest.raises(DeliveryError, match="cannot create the table kittiwake_sinks"):
        asyncio.run(write(url, batch(1, 2)))
    query(store_url, re.search(r"```sql\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1])
    rows = [notification(n, truck="T", temp=n) for n in range(1, 6)]
    assert asyncio.run(write(url, rows[:1], table="readings", columns=columns)) == {}
    query(store_url, "ALTER TABLE readings ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON readings USING (temp <> 3)")
    assert list(asyncio.run(write(url, rows, table="readings", columns=columns))) == [3]
    assert query(store_url, "SELECT temp FROM readings ORDER BY 1") == [(1,), (2,), (4,), (5,)]


@pytest.mark.parametrize(
    ("key", "age_s", "kind"),
    [("time", 0, DeliveryError), ("time", 10**6, UndeliverableError), ("n", 0, UndeliverableError)],
)
def test_only_the_missing_partition_of_the_present_is_an_outage(store_url, key, age_s, kind):
    query(store_url, f"CREATE TABLE r (time timestamptz, n bigint) PARTITION BY RANGE ({key})")

    async def scenario():
        async with destination(store_url) as sink:
            await sink.write(batch(1, 9, time_us=int(time.time() - age_s) * 10**6))

    with pytest.raises((DeliveryError, UndeliverableError), match="no partition") as caught:
        asyncio.run(scenario())
    assert type(caught.value) is kind


def test_a_device_time_outside_all_partitions_is_no_outage(store_url):
    query(store_url, "CREATE TABLE r (time timestamptz, n bigint) PARTITION BY RANGE (time)")

    async def scenario():
        async with destination(store_url) as sink:
            await sink.write([notification(1, time_us=int(time.time()) * 10**6, n=1, time="2001-01-01T00:00:00Z")])

    with pytest.raises(UndeliverableError, match="no partition"):
        asyncio.run(scenario())


def test_a_database_that_has_gone_back_is_reported(store_url):
    async def scenario():
        async with destination(store_url) as sink:
            await sink.write(batch(1, 6))
            query(store_url, "UPDATE kittiwake_sinks SET position = 3 WHERE session = 's'")
            await sink.write(batch(6, 7))
            assert sink.vanished == 2

    asyncio.run(scenario())


def test_pgbouncer_in_transaction_mode(store_url, tmp_path):
    needs_programs("pgbouncer")
    port, server = unused_port(), URL(store_url)
    (tmp_path / "pgbouncer.ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={server.port} user=kittiwake\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
        f"listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n"
        + "user = postgres\n"
        * (os.geteuid() == 0)
    )
    url = str(server.with_port(port))

    async def scenario():
        async with destination(url) as first, destination(url) as second:
            for n in range(1, 21):
                await (first if n % 2 else second).write(batch(n, n + 1))
            with pytest.raises(UndeliverableError):
                await first.write([notification(21, n="many")])

    with serving([find_program("pgbouncer"), tmp_path / "pgbouncer.ini"], ("127.0.0.1", port)):
        asyncio.run(scenario())
        assert stored(url) == list(range(1, 21))
        assert query(url, "SHOW idle_in_transaction_session_timeout") == [("0",)]


@pytest.mark.slow
def test_the_sink_follows_a_failover_and_notices_a_cancelled_wait_for_the_standby():
    needs_programs("initdb")

    async def scenario(first, second):
        url = f"postgresql://kittiwake@127.0.0.1:{second.address[1]},127.0.0.1:{first.address[1]}/postgres"
        own = first.url("postgres")
        query(own, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        query(own, "SELECT pg_reload_conf()")
        while query(own, "SELECT sync_state FROM pg_stat_replication") != [("sync",)]:
            await asyncio.sleep(0.02)
        async with destination(url) as sink:
            await sink.write(batch(1, 3))
            with second.suspended():
                writing = asyncio.create_task(sink.write(batch(3, 5)))
                while not query(own, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event='SyncRep'"):
                    await asyncio.sleep(0.02)
                with pytest.raises(DeliveryError, match="synchronous standby"):
                    await writing
            await sink.write(batch(3, 5))
            first.crash()
            second.promote()
            with pytest.raises(DeliveryError):
                await sink.write(batch(5, 7))
            await sink.write(batch(3, 7))
            assert (stored(url), sink.vanished) == (list(range(1, 7)), 0)

    with PostgresServer(fsync="off") as first, PostgresServer(primary=first, fsync="off") as second:
        asyncio.run(asyncio.wait_for(scenario(first, second), 60))
