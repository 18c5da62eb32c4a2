"""The dashboard for MQTT clients, sources, logins, permissions and throttling."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, grown, rate, total

MQTT = Row(
    "MQTT",
    (
        Panel(
            "MQTT connections",
            "Open MQTT sockets. Losing half of them raises the alert KittiwakeMqttClientsLost.",
            (Query(total("mqtt_connections", by="slot"), "connection_point {{slot}}"),),
            kind="stacked",
            width=8,
        ),
        Panel(
            "MQTT traffic",
            "Bytes of MQTT packets per second, without the overhead of TLS and WebSocket.",
            (Query(rate("mqtt_bytes_total", by="direction"), "{{direction}}"),),
            unit="Bps",
            width=8,
        ),
        Panel(
            "Unreadable payloads",
            "Payloads without attributes, and values that were skipped. Content filters cannot match them. The "
            "console's Payloads screen shows samples.",
            (
                Query(rate("payloads_unread_total"), "payloads"),
                Query(rate("payload_values_skipped_total"), "values"),
            ),
            unit="cps",
            width=8,
        ),
    ),
)

LOGINS = Row(
    "Logins and limits",
    (
        Panel(
            "Accepted logins",
            "Logins per second. A rate that stays high indicates clients that reconnect in a loop.",
            (Query(rate("logins_total", of='outcome="accepted"'), "accepted"),),
            unit="cps",
        ),
        Panel(
            "Failed logins",
            "Failed logins in the last 5 minutes, by outcome: SDK, MQTT, the web pages, the HTTP API and NGSI. The "
            "logs have their addresses.",
            (Query(grown("logins_total", by="outcome", of='outcome!="accepted"', window="5m"), "{{outcome}}"),),
            kind="stacked",
        ),
        Panel(
            "Denied actions",
            "Actions that a role has denied in the last 5 minutes. `kittiwake user check` explains a denial.",
            (Query(grown("refused_total", by="reason", window="5m"), "{{reason}}"),),
            kind="stacked",
        ),
        Panel(
            "Throttled clients",
            "The average number of clients that wait because of their publish rate or expensive filters. The dashed "
            "line is the threshold of the alert KittiwakeClientsThrottled.",
            (Query(rate("throttled_seconds_total", by="limit"), "{{limit}}"),),
            thresholds=((0.5, "red"),),
        ),
    ),
)

SOURCES = Row(
    "Sources",
    (
        Panel(
            "Announced sources",
            "Sources of connected clients. Those that no subscriber wants may stop sending.",
            (Query(total("sources"), "announced"), Query(total("sources_wanted"), "wanted")),
            width=8,
        ),
        Panel(
            "Changes of interest",
            "Answers and changes of interest sent to sources per second.",
            (Query(rate("interest_changes_total"), "changes"),),
            unit="cps",
            width=8,
        ),
        Panel(
            "Limits on sources",
            "In the last 5 minutes: announcements that are not tracked, and overloads that woke all sources.",
            (
                Query(grown("sources_untracked_total", window="5m"), "untracked"),
                Query(grown("interest_overloads_total", window="5m"), "overloads"),
            ),
            width=8,
        ),
    ),
)

BOARD = Board(
    "kittiwake-access",
    "Kittiwake / Devices and access",
    "MQTT clients, logins, permissions, throttling and sources.",
    (MQTT, LOGINS, SOURCES),
    MARKS,
)
