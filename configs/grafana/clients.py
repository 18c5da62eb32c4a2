"""The dashboard for connections, slow clients, dropped notifications and stored data."""

from __future__ import annotations

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, greatest, grown, quantiles, rate, total

NOT_REPLACED = 'reason!="latest_per_key"'
POINT = "connection_point {{slot}}"

CLIENTS = Row(
    "Clients",
    (
        Panel(
            "Clients",
            "Logged-in clients per connection point, and durable sessions (connected or not).",
            (
                Query(total("sessions", by="slot"), POINT),
                Query(total("durable_sessions"), "durable sessions"),
            ),
            width=8,
        ),
        Panel(
            "Connections",
            "Open sockets, including those not logged in, and connections closed by the broker per second.",
            (
                Query(total("connections"), "open"),
                Query(rate("connections_refused_total"), "closed per second"),
                Query(rate("slow_clients_disconnected_total"), "of these, slow clients"),
            ),
            width=8,
        ),
        Panel(
            "Subscriptions",
            "Subscriptions of the clients of each connection point.",
            (Query(total("subscriptions", by="slot", of='layer="connection_point"'), POINT),),
            kind="stacked",
            width=8,
        ),
        Panel(
            "Time to subscribe",
            "Time from a subscribe or unsubscribe request until all affected matchers have applied it.",
            quantiles("subscribe_ack_seconds", 0.5, 0.99),
            unit="s",
            thresholds=((0.5, "red"),),
            logarithmic=True,
            minimum=None,
            empty="no subscribe requests",
        ),
        Panel(
            "Publishers' credit in use",
            "Unacknowledged bytes. Publishers are throttled near flow.publish_pool_bytes (64 MiB by default).",
            (Query(total("publications_in_flight_bytes", by="slot"), POINT),),
            unit="bytes",
            thresholds=((64 * 1024 * 1024, "red"),),
        ),
    ),
)

DROPS = Row(
    "Slow clients",
    (
        Panel(
            "Dropped notifications",
            "Dropped notifications by overflow policy or durable session `quota`. With `latest_per_key`, a newer "
            "value replaced the notification, as the subscriber requested.",
            (Query(rate("dropped_total", by="reason"), "{{reason}}"),),
            unit="cps",
            kind="stacked",
        ),
        Panel(
            "Drop ratio",
            "Excludes latest_per_key. The dashed line is the threshold of the alert KittiwakeDropsNotifications.",
            (
                Query(
                    f"{rate('dropped_total', of=NOT_REPLACED, window='5m')} "
                    f"/ ({rate('delivered_total', window='5m')} + {rate('dropped_total', window='5m')} > 0)",
                    "dropped",
                ),
            ),
            unit="percentunit",
            thresholds=((0.001, "red"),),
        ),
        Panel(
            "Queued notifications",
            "Notifications in the queues of clients that have no credit left.",
            (Query(total("notifications_queued", by="slot, where"), f"{POINT}, {{{{where}}}}"),),
            kind="stacked",
            width=8,
        ),
        Panel(
            "Acknowledgements held",
            "Publication batches whose acknowledgement waits for queue space of a subscriber with policy `block`.",
            (Query(total("runs_held", by="slot"), POINT),),
            width=8,
        ),
        Panel(
            "Redeliveries and dead letters",
            "Notifications of durable sessions that were redelivered or dead-lettered in the last 5 minutes.",
            (
                Query(grown("redelivered_total", window="5m"), "redelivered"),
                Query(grown("dead_letters_total", window="5m"), "dead letters"),
            ),
            width=8,
        ),
    ),
)

STORED = Row(
    "Stored",
    (
        Panel(
            "Durable sessions",
            "Disk use of durable sessions. The dashed line is 80 % of the default durable.total_bytes, the threshold "
            "of the alert KittiwakeDurableSessionsNearQuota.",
            (Query(total("durable_bytes", by="slot"), POINT),),
            unit="bytes",
            thresholds=((0.8 * 512 * 1024 * 1024, "red"),),
            width=8,
        ),
        Panel(
            "Valid publications",
            "Retained publications, and their deliveries to new subscriptions per second.",
            (
                Query(total("valid_publications"), "retained"),
                Query(rate("valid_given_total"), "delivered per second"),
            ),
            width=8,
        ),
        Panel(
            "Memory of valid publications",
            "Memory used by retained publications, limited to valid.bytes per connection point.",
            (Query(total("valid_bytes", by="slot"), POINT),),
            unit="bytes",
            width=8,
        ),
        Panel(
            "Matched output",
            "Rows committed to the matched output per second.",
            (Query(rate("output_rows_total", by="slot"), "exit_point {{slot}}"),),
            unit="cps",
            width=8,
            empty="no output is configured",
        ),
        Panel(
            "Pending output",
            "Rows of the matched output that are not committed yet. Their number grows when the disk is slow.",
            (Query(total("output_pending_rows", by="slot"), "exit_point {{slot}}"),),
            width=8,
            empty="no output is configured",
        ),
        Panel(
            "Disk errors",
            "Failed writes to the matched output in the last 5 minutes, and 1 while the disk is full.",
            (
                Query(grown("output_errors_total", by="slot", window="5m"), "failed writes of {{slot}}"),
                Query(greatest("output_disk_full", by="slot"), "disk of {{slot}} full"),
            ),
            width=8,
            thresholds=((1, "red"),),
            empty="no output is configured",
        ),
    ),
)

BOARD = Board(
    "kittiwake-clients",
    "Kittiwake / Clients and drops",
    "Connections, slow clients, dropped notifications and stored data.",
    (CLIENTS, DROPS, STORED),
    MARKS,
)
