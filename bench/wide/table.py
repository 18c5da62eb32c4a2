"""The cases: a name, a setup, a function of `interfaces/`, the cases with which it is compared, and its arguments.

A name ends in `-lone` if one request at a time is made, and in `-large` if something is ten times as large.
"""

from bench.wide.case import Case
from bench.wide.inputs import FORMATS, JPEG, PRESETS
from bench.wide.interfaces import (
    blocking,
    commands,
    conditions,
    http_api,
    mqtt,
    nats_peer,
    ngsi,
    paced,
    replay,
    sdk,
    sinks,
)
from bench.wide.interfaces.commands import NO_SERVER
from bench.wide.interfaces.nats_peer import NATS
from bench.wide.interfaces.sinks import LINK, POSTGRES, WEBHOOK
from bench.wide.setups import EDGE, GATEWAY, MOSQUITTO, edge, kittiwake

PLAIN, LONE = "mqtt.plain", "mqtt.lone"
RATES = (1, 10, 100)

RETAINING, FILTERING, DURABLE, RULES = map(edge, ("retaining", "filtering", "durable", "rules"))
WITH_PRESETS = edge("presets", mqtt={"payloads": [{"preset": name} for name in PRESETS]})
WEB, WEB_LARGE = map(http_api.web, ("web", "web-large"))
NGSI, NGSI_MIXED, NGSI_LARGE = map(ngsi.ngsi, ("ngsi", "ngsi-mixed", "ngsi-large"))
PAST, PAST_LARGE = replay.with_past("past", 50_000), replay.with_past("past-large", 500_000)
UP, UP_CHART = paced.up("up", earlier=1), paced.up("up-chart", earlier=1)
HISTORY, HISTORY_CHART = paced.up("history", earlier=200), paced.up("history-chart", earlier=200)
CHARTS, CHARTS_LARGE = paced.up("charts", earlier=200), paced.up("charts-large", earlier=2000)


def _with_mosquitto(case: Case) -> list[Case]:
    """Return an MQTT case, compared with the same load on Mosquitto too, and that case."""
    peer = Case(f"mosquitto.{case.name.partition('.')[2]}", MOSQUITTO, case.run, **case.arguments)
    return [Case(case.name, case.setup, case.run, *case.beside, peer.name, **case.arguments), peer]


def _format(name: str) -> list[Case]:
    setup, small = WITH_PRESETS if name in PRESETS else EDGE, f"format.{name}"
    return [
        Case(small, setup, mqtt.publish, PLAIN, form=FORMATS[name], count=4000, values=5),
        Case(f"{small}-large", setup, mqtt.publish, small, form=FORMATS[name], count=1000, values=50),
    ]


_AT_BOTH_BROKERS = [
    Case(PLAIN, EDGE, mqtt.publish),
    Case(LONE, EDGE, mqtt.publish, count=500, devices=1),
    Case("mqtt.qos2", EDGE, mqtt.publish, PLAIN, count=4000, qos=2),
    Case("mqtt.jpeg", EDGE, mqtt.publish, form=JPEG, count=1000),
    Case("mqtt.jpeg-large", EDGE, mqtt.publish, "mqtt.jpeg", form=JPEG, count=200, values=10, devices=20),
    Case("mqtt.subscribe-lone", EDGE, mqtt.subscribe_and_unsubscribe),
    Case("mqtt.unsubscribe-50", EDGE, mqtt.unsubscribe, among=50),
    Case("mqtt.unsubscribe-5000", EDGE, mqtt.unsubscribe, "mqtt.unsubscribe-50", among=5000),
    Case("mqtt.visit", EDGE, mqtt.visit),
    Case("mqtt.visit-will", EDGE, mqtt.visit, with_will=True),
    Case("mqtt.retained", RETAINING, mqtt.publish_retained, PLAIN, topics=200),
    Case("mqtt.retained-large", RETAINING, mqtt.publish_retained, "mqtt.retained", topics=2000),
    Case("mqtt.fetch-all", RETAINING, mqtt.fetch_all_retained, topics=1000),
    Case("mqtt.fetch-all-large", RETAINING, mqtt.fetch_all_retained, "mqtt.fetch-all", topics=10_000),
    Case("mqtt.fetch-lone", RETAINING, mqtt.fetch_retained, topics=1000, per_packet=1),
    Case("mqtt.fetch-many", RETAINING, mqtt.fetch_retained, topics=10_000, per_packet=1000),
]

_TABLE = [
    *(one for case in _AT_BOTH_BROKERS for one in _with_mosquitto(case)),
    Case("mqtt.websocket", EDGE, mqtt.publish, PLAIN, count=4000, by_websocket=True),
    Case("filters.open", FILTERING, mqtt.open_filters, count=10_000),
    Case("filters.open-large", FILTERING, mqtt.open_filters, count=100_000),
    Case("filters.beside", FILTERING, mqtt.publish_beside_filters, PLAIN, count=10_000),
    Case("filters.beside-large", FILTERING, mqtt.publish_beside_filters, PLAIN, count=100_000),
    *(case for name in FORMATS for case in _format(name)),
    # The SDK
    Case("sdk.lone", EDGE, sdk.lone, "nats.lone", LONE),
    Case("sdk.unacknowledged", EDGE, sdk.unacknowledged, "nats.unacknowledged"),
    Case("sdk.unacknowledged-large", EDGE, sdk.unacknowledged, "sdk.unacknowledged", values=28),
    Case("sdk.models", EDGE, sdk.models, "sdk.unacknowledged"),
    Case("sdk.request-lone", EDGE, sdk.request_and_reply, "nats.request-lone"),
    Case("sdk.subscribe-lone", EDGE, sdk.subscribe_and_close, "nats.subscribe-lone"),
    Case("sdk.subscribe-among-5000", EDGE, sdk.subscribe_and_close, "sdk.subscribe-lone", among=5000),
    Case("sdk.durable-lone", DURABLE, sdk.lone, "nats.durable-lone", durable=True),
    Case("sdk.ack", DURABLE, sdk.acknowledge, "nats.ack"),
    Case("sdk.ack-large", DURABLE, sdk.acknowledge, "sdk.ack", count=100_000),
    Case("sdk.group", DURABLE, sdk.group, "sdk.ack", "nats.ack"),
    Case("sdk.group-live", DURABLE, sdk.live_group, "sdk.ack"),
    Case("blocking.lone", EDGE, blocking.lone, "sdk.lone", "paho.lone"),
    Case("blocking.unacknowledged", EDGE, blocking.unacknowledged, "sdk.unacknowledged", "paho.unacknowledged"),
    Case("blocking.ack", DURABLE, blocking.acknowledge, "sdk.ack"),
    Case("blocking.group", DURABLE, blocking.group, "sdk.group"),
    Case("nats.lone", NATS, nats_peer.lone),
    Case("nats.unacknowledged", NATS, nats_peer.unacknowledged),
    Case("nats.request-lone", NATS, nats_peer.request_and_reply),
    Case("nats.subscribe-lone", NATS, nats_peer.subscribe_and_close),
    Case("nats.durable-lone", NATS, nats_peer.durable_lone),
    Case("nats.ack", NATS, nats_peer.acknowledge),
    Case("paho.lone", MOSQUITTO, blocking.with_paho, count=300, burst=1, qos=1),
    Case("paho.unacknowledged", MOSQUITTO, blocking.with_paho, count=4000, burst=sdk.BURST, qos=0),
    # Conditions and rules
    Case("rules.alarm", RULES, conditions.thresholds, PLAIN, keys=800),
    Case("rules.alarm-large", RULES, conditions.thresholds, "rules.alarm", keys=8000),
    Case("rules.alarm-lone", RULES, conditions.thresholds, LONE, keys=1, count=300, devices=1),
    Case("rules.alarms-10", RULES, conditions.thresholds, PLAIN, keys=800, conditions=10),
    Case("rules.alarms-50", RULES, conditions.thresholds, PLAIN, keys=800, conditions=50),
    Case("rules.window", RULES, conditions.window, PLAIN, keys=800),
    Case("rules.window-large", RULES, conditions.window, "rules.window", keys=8000),
    Case("rules.zones", RULES, conditions.zones, PLAIN, zones=200),
    Case("rules.zones-large", RULES, conditions.zones, "rules.zones", zones=2000),
    Case("rules.zones-lone", RULES, conditions.zones, LONE, zones=200, count=300, devices=1),
    Case("rules.top", RULES, conditions.top, PLAIN),
    Case("rules.top-private", RULES, conditions.top, "rules.top", subscribers=20),
    Case("rules.top-shared", RULES, conditions.top, "rules.top-private", subscribers=20, shared=True),
    # HTTP
    Case("http.publish-lone", WEB, http_api.publish, LONE, count=200),
    Case("http.publish", WEB, http_api.publish, PLAIN, count=2000, connections=20),
    Case("http.batches", WEB, http_api.publish, PLAIN, count=10_000, batch=100),
    Case("http.batches-large", WEB, http_api.publish, "http.batches", count=20_000, batch=1000),
    Case("http.latest", WEB, http_api.latest, "http.publish-lone", stations=500),
    Case("http.latest-large", WEB_LARGE, http_api.latest, "http.latest", stations=5000),
    Case("http.events-lone", WEB, http_api.events, LONE, count=200, streams=5, batch=1),
    Case("http.events", WEB, http_api.events, PLAIN, count=4000, streams=5, batch=100),
    Case("http.events-large", WEB, http_api.events, "http.events", count=1000, streams=50, batch=100),
    Case("ngsi.update-lone", NGSI, ngsi.update, "http.publish-lone", count=200),
    Case("ngsi.update", NGSI, ngsi.update, PLAIN, count=1000, connections=20),
    Case("ngsi.batches", NGSI, ngsi.update, PLAIN, count=3000, batch=100),
    Case("ngsi.notified", NGSI, ngsi.update, "ngsi.update", count=1000, connections=20, notifies=True),
    Case("ngsi.id", NGSI, ngsi.query, by="id", entities=1000),
    *(Case(f"ngsi.{by}", NGSI, ngsi.query, "ngsi.id", by=by, entities=1000) for by in ("q", "near", "order")),
    Case("ngsi.q-large", NGSI_LARGE, ngsi.query, "ngsi.q", by="q", entities=10_000),
    Case("ngsi.q-mixed", NGSI_MIXED, ngsi.query, "ngsi.q", by="q", entities=1000, others=9000),
    # The stored past
    Case("replay.all", PAST, replay.everything, PLAIN),
    Case("replay.rule", PAST, replay.through_rule, PLAIN),
    Case("replay.device", PAST, replay.one_device),
    Case("replay.device-large", PAST_LARGE, replay.one_device, "replay.device"),
    Case("chart.day", CHARTS, paced.chart),
    Case("chart.day-large", CHARTS_LARGE, paced.chart, "chart.day"),
    # Sinks, uplinks and links
    Case("sink.webhook", WEBHOOK, sinks.sink, PLAIN, count=4000),
    Case("sink.webhook-lone", WEBHOOK, sinks.sink, LONE, count=100, devices=1),
    Case("sink.postgres", POSTGRES, sinks.sink, PLAIN, count=4000),
    Case("sink.postgres-lone", POSTGRES, sinks.sink, LONE, count=100, devices=1),
    Case("gateway.bulk", GATEWAY, mqtt.publish, PLAIN),
    Case("link.bulk", LINK, mqtt.publish, PLAIN),
    # Low rates. The output commits a segment every 5 s, and the history defers work by up to 5 min.
    Case("edge.idle", EDGE, paced.idle, seconds=5),
    *(one for rate in RATES for one in _with_mosquitto(Case(f"edge.{rate}", EDGE, paced.steady, rate=rate, seconds=5))),
    *(Case(f"gateway.{rate}", GATEWAY, paced.steady, rate=rate, seconds=5) for rate in RATES),
    *(Case(f"link.{rate}", LINK, paced.steady, rate=rate, seconds=5) for rate in RATES),
    Case("up.idle", UP, paced.idle, seconds=15),
    *(Case(f"up.{rate}", UP, paced.steady, rate=rate, seconds=10) for rate in RATES),
    *(Case(f"up.chart-{rate}", UP_CHART, paced.steady, rate=rate, seconds=10, with_chart=True) for rate in RATES),
    Case("history.unwatched", HISTORY, paced.history, seconds=320),
    Case("history.chart", HISTORY_CHART, paced.history, seconds=320, with_chart=True),
    # Starts and commands
    Case("start.edge", NO_SERVER, commands.start, broker=kittiwake),
    Case("start.up", NO_SERVER, commands.start, broker=paced.default_up),
    Case("import.sdk", NO_SERVER, commands.python, "import.paho", program="from kittiwake import connect"),
    Case("import.paho", NO_SERVER, commands.python, program="import paho.mqtt.client"),
    Case("command.help", NO_SERVER, commands.command, line="--help", prints="Usage"),
    Case("command.check", NO_SERVER, commands.command, line="check no2>40", prints="no2 > 40"),
    Case("command.pub", EDGE, commands.publish),
    Case("command.status", EDGE, commands.command, line="status --config {config}"),
    Case("command.clients", EDGE, commands.command, line="clients --config {config}"),
    Case("command.conditions", EDGE, commands.command, line="condition list --config {config}"),
    Case("command.config", EDGE, commands.command, line="config check {config}"),
    Case("command.alarms", UP, commands.command, line="alarm list --config {config}"),
    Case("command.backup", PAST, commands.back_up),
    Case("command.restore", PAST, commands.back_up, measures_restore=True),
]
CASES = {case.name: case for case in _TABLE}
