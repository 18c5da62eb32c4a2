"""The overview dashboard: latency, throughput and cluster size."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, buckets, greatest, quantiles, rate, recorded, total

OBJECTIVE_S = 0.1
PLUS_SOCKET_WAIT = f" + on () group_left () ({greatest('socket_wait_seconds')} or vector(0))"

SERVICE = Row(
    "Service level",
    (
        Panel(
            "Late notifications",
            "Fraction of notifications in the last 5 minutes that took over 100 ms to reach the subscriber's queue. "
            "The objective allows 1 %, and 10 % raises the alert KittiwakeDelayBudgetBurnsFast.",
            (Query(recorded("cluster:kittiwake_notification_delay_late:ratio5m")),),
            unit="percentunit",
            kind="number",
            width=4,
            height=5,
            thresholds=((0.01, "yellow"), (0.1, "red")),
            empty="no notifications",
        ),
        Panel(
            "Latency, p99",
            "p99 latency over the last minute, estimated from histogram buckets to within a third, plus the time for "
            "which backlogs now wait in their sockets.",
            (Query(recorded("cluster:kittiwake_notification_delay_seconds:p99_1m") + PLUS_SOCKET_WAIT),),
            unit="s",
            kind="number",
            width=4,
            height=5,
            thresholds=((OBJECTIVE_S / 2, "yellow"), (OBJECTIVE_S, "red")),
            empty="no notifications",
        ),
        Panel(
            "Error budget left",
            "Remaining error budget of each autoscaler objective. At 0 the objective is missed.",
            (Query(f"clamp_min({greatest('slo_budget_left', by='slo')}, 0)", "{{slo}}"),),
            unit="percentunit",
            kind="number",
            width=4,
            height=5,
            thresholds=((0.001, "orange"), (0.25, "yellow"), (0.5, "green")),
            base="red",
            maximum=1,
            empty="no objectives",
        ),
        Panel(
            "Publication rate",
            "Publications accepted from clients per second.",
            (Query(recorded("cluster:kittiwake_publications_accepted:rate1m")),),
            unit="cps",
            kind="number",
            width=4,
            height=5,
        ),
        Panel(
            "Slices lost",
            "Slices that are unresponsive or being replaced. After a minute, this raises the alert KittiwakeSliceLost.",
            (Query(total("slices_lost")),),
            unit="none",
            kind="number",
            width=4,
            height=5,
            thresholds=((1, "red"),),
        ),
        Panel(
            "Publications unaccounted for",
            "Accepted minus matched, unmatched, rejected, repeated, abandoned and in flight. This must be 0.",
            (Query(f"sum({recorded('slot:kittiwake_publications_unaccounted:sum')})"),),
            unit="none",
            kind="number",
            width=4,
            height=5,
            thresholds=((0, "green"), (1, "red")),
            base="red",
            minimum=None,
        ),
        Panel(
            "Notification latency",
            "Time from a publication's acceptance to the subscriber's queue. The dashed line is the p99 objective.",
            quantiles("notification_delay_seconds", 0.5, 0.99, 0.999),
            unit="s",
            thresholds=((OBJECTIVE_S, "red"),),
            logarithmic=True,
            minimum=None,
        ),
        Panel(
            "Notification latency distribution",
            "Notifications per second by latency. A rising band indicates a slow layer, a second band one slow slice.",
            (Query(buckets("notification_delay_seconds"), "{{le}}"),),
            unit="s",
            kind="heatmap",
        ),
        Panel(
            "Publishers slowed, by limit",
            "1 while a process, a disk or a subscriber makes publishers wait. `kittiwake status` names it.",
            (Query(greatest("slowed_by", by="limit"), "{{limit}}"),),
            unit="none",
            kind="stacked_steps",
            width=8,
            decimals=0,
        ),
        Panel(
            "Slowed publishers",
            "Publishers that the broker makes wait.",
            (Query(greatest("slowed_publishers"), "publishers"),),
            width=8,
        ),
        Panel(
            "Wait in the sockets",
            "How long a device's backlog waits to be read. The notification latency starts after this wait.",
            (Query(greatest("socket_wait_seconds"), "longest"),),
            unit="s",
            width=8,
        ),
    ),
)

TRAFFIC = Row(
    "Traffic",
    (
        Panel(
            "Publications",
            "Publications accepted from clients, and their acknowledged outcomes.",
            (
                Query(rate("publications_accepted_total"), "accepted"),
                Query(rate("publications_matched_total"), "matched"),
                Query(rate("publications_unmatched_total"), "unmatched"),
                Query(rate("publications_rejected_total"), "rejected"),
            ),
            unit="cps",
            width=8,
        ),
        Panel(
            "Notifications",
            "Notifications delivered, dropped by a slow client's policy or quota, or given up as dead letters.",
            (
                Query(rate("delivered_total"), "delivered"),
                Query(rate("dropped_total"), "dropped"),
                Query(rate("dead_letters_total"), "dead letters"),
            ),
            unit="cps",
            width=8,
        ),
        Panel(
            "In flight",
            "Unacknowledged publications, and notifications that wait for a client's credit.",
            (
                Query(total("publications_in_flight"), "publications in flight"),
                Query(total("notifications_queued", by="where"), "notifications in {{where}}"),
            ),
            width=8,
        ),
    ),
)

SIZE = Row(
    "Size",
    (
        Panel(
            "Slices",
            "Slices of each layer; matchers are partitions times copies. Marks on the time axis: view changes (blue) "
            "and recoveries (red).",
            (Query(greatest("slices", by="layer"), "{{layer}}"),),
            unit="none",
            kind="stacked_steps",
            width=8,
            decimals=0,
        ),
        Panel(
            "Busiest slice of each layer",
            "Utilisation of each layer's busiest slice. Policies target 60 to 70 %; above 85 %, latency rises steeply.",
            (
                Query(
                    f"max by (layer) ({rate('useful_seconds_total', by='layer, slot')})",
                    "{{layer}}",
                ),
            ),
            unit="percentunit",
            width=8,
            thresholds=((0.7, "yellow"), (0.85, "red")),
        ),
        Panel(
            "Clients and subscriptions",
            "Clients that are logged in, and their subscriptions.",
            (
                Query(total("sessions"), "clients"),
                Query(total("subscriptions", of='layer="connection_point"'), "subscriptions"),
            ),
            unit="short",
            width=8,
        ),
    ),
)

BOARD = Board(
    "kittiwake-overview",
    "Kittiwake / Overview",
    "Latency, throughput and cluster size.",
    (SERVICE, TRAFFIC, SIZE),
    MARKS,
)
