"""The rows of the fault table for sinks, NGSI and Web Push. PostgreSQL is real, and Kafka is a stand-in."""

import asyncio
import contextlib
import json
import socket
import time
from functools import partial

import aiohttp
import pytest
from aiohttp import web
from confluent_kafka import KafkaError
from msgspec.structs import asdict
from yarl import URL

from actors.broker.clients.service_login import local_client
from actors.services.ngsi import queue
from actors.services.sinks import kafka, postgres
from actors.services.sinks.consumer import Consumer
from actors.services.web.push import outbox
from actors.services.web.push.routes import PUSH
from actors.services.web.server import serving
from actors.services.web.site import Site
from cluster.health.verdict import sink_flow
from tests.faults.destination_table import BATCH_MAX, DEAD, DOUBTS, FAULTS, GUILTY, Row, check_cell, small_broker
from tests.support.brokers.edge import edge_broker
from tests.support.kafka_stand_in import producer_class
from tests.support.sinks import FAST_RETRY_S, Receiver, letters, publish, query, running
from tests.support.waiting import until
from tests.support.web.ngsi import ngsi_api
from tests.support.web.push import decrypted, push_settings, register

TIMEOUT_S, SLOW_S = 0.5, 0.01
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:apprise")


def timeout_s(script):
    return TIMEOUT_S if script.fault == "hanging" else 30


@contextlib.asynccontextmanager
async def sink_row(directory, script, stored=None, **destination):
    sinks = {"a": {"filter": "exists n", **destination}}
    async with small_broker(directory, script, sinks=sinks) as broker, running(broker, "a") as sink:
        yield Row(
            lambda numbers: publish(broker, [{"n": n, "odd": n % 2} for n in numbers]),
            stored or (lambda: script.stored),
            lambda: [one["attributes"]["n"] for one in letters(broker)],
            lambda: sink.progress.dropped,
            lambda: sink_flow("a", sink.report()),
            is_exactly_once="postgres" in destination,
        )


def http_server(script, number_of, decode=bytes):
    async def respond(request):
        if request.body:
            reaction = script.receive([number_of(json.loads(decode(request.body)))])
        else:
            reaction = "down" if script.is_down else "accept"
        await asyncio.sleep({"slow": SLOW_S, "hang": 3600}.get(reaction, 0))
        if reaction in ("down", "break", "forget"):  # a port forwarder without its server also only closes
            request.transport.abort()
        return web.Response(status={"refuse": 422, "fail": 500}.get(reaction, 200))

    return Receiver(respond)


@contextlib.asynccontextmanager
async def webhook_row(directory, request, script):
    async with http_server(script, lambda body: body["attributes"]["n"]) as server:
        settings = {"url": server.url, "timeout_s": timeout_s(script)}
        async with sink_row(directory, script, webhook=settings) as row:
            yield row


@contextlib.asynccontextmanager
async def apprise_row(directory, request, script):
    async with http_server(script, lambda body: int(body["message"])) as server:
        settings = {"url": f"json://127.0.0.1:{server.port}/?rto={timeout_s(script)}", "text": "{n}"}
        if script.fault == "breaking_on_one":  # Apprise reports it like an outage, so only the time limit ends it
            settings["give_up_s"] = 0.2
        async with sink_row(directory, script, apprise=settings) as row:
            yield row


@contextlib.asynccontextmanager
async def ngsi_row(directory, request, script):
    request.getfixturevalue("monkeypatch").setattr(queue, "Consumer", partial(Consumer, retry_s=FAST_RETRY_S))
    async with (
        http_server(script, lambda body: body["data"][0]["n"]) as server,
        small_broker(directory, script) as broker,
        ngsi_api(broker.config) as api,
    ):
        await api.subscribe(None, notification={"http": {"url": server.url, "timeout": int(timeout_s(script) * 1000)}})
        (own,) = api.server.subscriptions._queues.values()

        def update(numbers):
            # With one entity, the good readings come after the bad ones, and prove that the receiver works.
            entities = [{"id": "R" if script.fault in DOUBTS else f"R{n}", "n": n} for n in numbers]
            return api.ok("POST /v2/op/update?options=keyValues", {"actionType": "append", "entities": entities})

        def flow():
            last_loss_s = 0 if own.lost else None
            return sink_flow("ngsi", asdict(own._progress) | {"last_loss_s": last_loss_s})

        def dead_letters():
            return [int(one["attributes"]["n"]) for one in letters(broker)]

        yield Row(update, lambda: script.stored, dead_letters, lambda: own.lost - own._progress.dead_letters, flow)


@contextlib.asynccontextmanager
async def push_row(directory, request, script):
    """Web Push keeps no dead letters, so the row lists the alarms that its errors name as missed."""
    patch, missed, record_loss = request.getfixturevalue("monkeypatch").setattr, [], outbox.PushOutbox._record_loss

    def record(self, reason, *more):
        missed.extend(n for n in range(script.readings) if f"has missed a ({n})" in reason)
        record_loss(self, reason, *more)

    patch(outbox.PushOutbox, "_record_loss", record)
    for name, value in {"RETRY_S": FAST_RETRY_S, "BURST": 1000, "ALARMS_MAX": script.queue_limit}.items():
        patch(outbox, name, value)
    conditions, listener = (
        {"a": "exists station then when station >= 0 per station"},
        socket.create_server(("127.0.0.1", 0)),
    )
    async with (
        Receiver() as server,
        edge_broker(directory, conditions=conditions, web={"push": push_settings(server)}) as broker,
        serving(Site(broker.config, partial(local_client, broker.config)), listener) as app,
        aiohttp.ClientSession(f"http://127.0.0.1:{listener.getsockname()[1]}") as http,
    ):
        assert await register(http, server, "phone") == 200
        server.respond = http_server(script, lambda body: int(body["station"]), decrypted).respond
        report, app[PUSH].outbox.sender._sender._timeout_s = app[PUSH].report, timeout_s(script)

        async def raise_alarms(numbers):
            await publish(broker, [{"station": n} for n in numbers])
            await until(lambda: app[PUSH]._consumer_progress.delivered == len(numbers))
            failures = report()["failures"]  # an alarm that was dropped during its request must not arrive after all
            await until(lambda: not script.is_down or report()["failures"] > failures)

        yield Row(
            raise_alarms,
            lambda: script.stored,
            lambda: missed,
            lambda: report()["dropped"] - len(missed),
            lambda: sink_flow("web.push", report()),
            reports_refusals=False,
        )


@contextlib.asynccontextmanager
async def kafka_row(directory, request, script):
    def respond(numbers):
        reaction = script.receive(numbers)
        time.sleep({"slow": SLOW_S, "hang": TIMEOUT_S}.get(reaction, 0))
        if reaction == "refuse" and script.fault == "refusing_batches":
            return KafkaError.MSG_SIZE_TOO_LARGE
        if reaction == "refuse":
            return KafkaError._INVALID_DIFFERENT_RECORD if len(numbers) > 1 else KafkaError.INVALID_RECORD
        return None if reaction in ("accept", "slow") else KafkaError._MSG_TIMED_OUT

    request.getfixturevalue("monkeypatch").setattr(kafka, "Producer", producer_class(respond))
    settings = {"servers": "127.0.0.1:1", "topic": "t", "key": "{odd}"}
    async with sink_row(directory, script, kafka=settings) as row:
        yield row


TRIGGERS = {
    "slow": f"PERFORM pg_sleep({SLOW_S})",
    "refusing_one": f"IF {GUILTY} IN (TABLE numbers) THEN RAISE 'refused'; END IF",
    "refusing_several": f"IF ARRAY(TABLE numbers) && '{set(DEAD['refusing_several'])}' THEN RAISE 'refused'; END IF",
    "refusing_all": "IF NOT EXISTS (TABLE healed) THEN RAISE 'refused'; END IF",
    "refusing_many": f"IF ARRAY(TABLE numbers) && '{set(DEAD['refusing_many'])}' THEN RAISE 'refused'; END IF",
    "failing_on_all": "ASSERT EXISTS (TABLE healed)",
    "failing_on_one": f"ASSERT {GUILTY} NOT IN (TABLE numbers)",
    "failing_on_many": f"ASSERT NOT ARRAY(TABLE numbers) && '{set(DEAD['failing_on_many'])}'",
    "refusing_batches": f"IF (SELECT count(*) FROM added) > {BATCH_MAX} THEN RAISE 'too many'; END IF",
    "breaking_on_one": f"IF {GUILTY} IN (TABLE numbers) THEN PERFORM pg_terminate_backend(pg_backend_pid()); END IF",
}


@contextlib.asynccontextmanager
async def postgres_row(directory, request, script):
    url = request.getfixturevalue("store_url")
    request.getfixturevalue("monkeypatch").setattr(postgres, "WRITE_S", timeout_s(script))
    body = TRIGGERS.get(script.fault, "NULL").replace("TABLE numbers", "SELECT n FROM added")
    query(
        url,
        f"""CREATE TABLE r (time timestamptz, publisher text, sequence bigint, n bigint, attributes jsonb);
        CREATE TABLE healed ();
        CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NULL; END $$;
        CREATE TRIGGER t AFTER INSERT ON r REFERENCING NEW TABLE AS added EXECUTE FUNCTION f()""",
    )

    async def forward(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while (data := await reader.read(1 << 16)) and not script.is_down:
                if not script.is_healed and script.fault == "not_answering" and b"COMMIT\0" in data and is_reply(data):
                    script.is_healed = True
                    return
                if script.is_healed or script.fault != "hanging" or b"COPY" not in data:
                    writer.write(data)

    def is_reply(data):
        return data.startswith(b"C")

    async def serve(reader, writer):
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", URL(url).port)
        await asyncio.gather(forward(reader, server_writer), forward(server_reader, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        through = str(URL(url).with_port(proxy.sockets[0].getsockname()[1]))
        settings = {"url": through, "table": "r", "columns": {"n": "bigint"}}
        stored = lambda: [n for (n,) in query(url, "SELECT n FROM r")]  # noqa: E731
        async with sink_row(directory, script, stored, postgres=settings) as row:
            yield row._replace(heal=lambda: query(url, "INSERT INTO healed DEFAULT VALUES"))


ROWS = {"webhook": webhook_row, "apprise": apprise_row, "ngsi": ngsi_row, "kafka": kafka_row, "postgres": postgres_row}
ROWS["push"] = push_row
HIDDEN = {("kafka", fault) for fault in ("breaking_on_one", "failing_on_all", "failing_on_one", "failing_on_many")}
"""librdkafka reports a broken connection or a server's error like any outage. These cells would repeat "down"."""
HIDDEN |= {("push", fault) for fault in DOUBTS}  # it does not probe: the server itself writes all of its messages
QUICK = {
    ("webhook", "overflowing"),
    ("webhook", "breaking_on_one"),
    ("webhook", "failing_on_one"),
    ("kafka", "refusing_several"),
    ("postgres", "refusing_all"),
    ("postgres", "not_answering"),
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        pytest.param(kind, fault, marks=() if (kind, fault) in QUICK else pytest.mark.slow)
        for kind in ROWS
        for fault in (*FAULTS, *DOUBTS)
        if (kind, fault) not in HIDDEN
    ],
)
def test_every_reading_is_accounted_for(kind, fault, tmp_path, request):
    if kind == "postgres":
        request.getfixturevalue("store_url")
    asyncio.run(check_cell(partial(ROWS[kind], tmp_path, request), fault))
