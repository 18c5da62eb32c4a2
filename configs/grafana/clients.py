"""The dashboard for connections, slow clients, dropped notifications and stored data."""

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
            "Open sockets, including those that are not logged in.",
            (Query(total("connections"), "open"),),
            width=8,
        ),
        Panel(
            "Connections closed by the broker",
            "Connections that the broker has closed per second. Its log gives the reasons.",
            (
                Query(rate("connections_refused_total"), "closed"),
                Query(rate("slow_clients_disconnected_total"), "of these, slow clients"),
            ),
            unit="cps",
            width=8,
        ),
        Panel(
            "Spread of clients",
            "Each connection point's share of the logged-in clients.",
            (Query(f"{total('sessions', by='slot')} / scalar(clamp_min({total('sessions')}, 1))", POINT),),
            unit="percentunit",
            kind="stacked",
            width=8,
        ),
        Panel(
            "Forwarded clients",
            "Clients that are connected to this connection point while another has their session. Both work for them.",
            (Query(total("forwarded_clients", by="slot"), POINT),),
            width=8,
        ),
        Panel(
            "Moved clients",
            "Sessions moved to another connection point per second, and MQTT clients that had to reconnect for it.",
            (
                Query(rate("clients_moved_total"), "moved"),
                Query(rate("clients_disconnected_to_move_total"), "disconnected"),
            ),
            unit="cps",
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
            width=8,
            empty="no subscribe requests",
        ),
        Panel(
            "Publishers' credit in use",
            "Unacknowledged bytes. Publishers are throttled near flow.publish_pool_bytes (64 MiB by default).",
            (Query(total("publications_in_flight_bytes", by="slot"), POINT),),
            unit="bytes",
            thresholds=((64 * 1024 * 1024, "red"),),
            width=8,
        ),
    ),
)

DROPS = Row(
    "Slow clients",
    (
        Panel(
            "Dropped notifications",
            "Dropped notifications by overflow policy or durable session `quota`. With `latest_per_key`, a newer "
            "value replaced the notification, as the subscriber requested. Dead letters can be sent again.",
            (
                Query(rate("dropped_total", by="reason"), "{{reason}}"),
                Query(rate("dead_letters_total"), "dead letters"),
                Query(rate("unread_deleted_total", by="cause"), "unread: {{cause}}"),
            ),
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
            thresholds=((0.8 * 1024 * 1024 * 1024, "red"),),
            width=6,
        ),
        Panel(
            "Retained messages",
            "Publications that are retained for later subscribers.",
            (Query(total("valid_publications"), "retained"),),
            width=6,
        ),
        Panel(
            "Deliveries of retained messages",
            "Retained messages delivered to new subscriptions per second.",
            (Query(rate("valid_given_total"), "delivered"),),
            unit="cps",
            width=6,
        ),
        Panel(
            "Memory of retained messages",
            "Memory used by retained messages, limited to valid.bytes per connection point.",
            (Query(total("valid_bytes", by="slot"), POINT),),
            unit="bytes",
            width=6,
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

PAST = Row(
    "Subscriptions from the past",
    (
        Panel(
            "Subscriptions with since or warm",
            "Subscriptions that start in the matched output and continue with live notifications.",
            (Query(total("past_subscriptions"), "subscriptions"),),
            width=6,
        ),
        Panel(
            "Notifications from the output",
            "Notifications read from the matched output per second.",
            (Query(rate("past_read_total"), "read"),),
            unit="cps",
            width=6,
        ),
        Panel(
            "Distance from the present",
            "Age of the oldest stored publication that a subscription is reading. It falls while they catch up.",
            (Query(greatest("past_behind_seconds"), "oldest"),),
            unit="s",
            width=6,
        ),
        Panel(
            "Gaps and fallbacks",
            "In the last 5 minutes: gaps in the stored past, and slow subscriptions that returned to the output.",
            (
                Query(grown("past_gaps_total", window="5m"), "gaps"),
                Query(grown("past_fallbacks_total", window="5m"), "fallbacks"),
            ),
            width=6,
        ),
    ),
)

BOARD = Board(
    "kittiwake-clients",
    "Kittiwake / Clients and drops",
    "Connections, slow clients, dropped notifications and stored data.",
    (CLIENTS, DROPS, STORED, PAST),
    MARKS,
)
