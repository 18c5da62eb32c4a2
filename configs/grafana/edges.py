"""The dashboard for the uplinks and outboxes of all edges and links."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import EDGES, greatest, grown, rate

BY = "cluster, direction"
UPLINK = "{{cluster}} ({{direction}}stream)"
NOBODY = "no edge or link is scraped"


def _each(name: str) -> str:
    return greatest(name, by=BY, of=EDGES)


UPLINKS = Row(
    "Uplinks",
    (
        Panel(
            "Disconnected",
            "1 for each uplink that cannot reach its destination. If readings wait for a minute, this raises the "
            "alert KittiwakeNotDelivering.",
            (Query(f"1 - {_each('uplink_connected')}", UPLINK),),
            kind="stacked_steps",
            decimals=0,
            width=8,
            empty=NOBODY,
        ),
        Panel(
            "Problems",
            "Problems such as a full disk. `kittiwake edge status` or `kittiwake link status` lists them.",
            (Query(_each("uplink_problems"), UPLINK),),
            kind="stacked_steps",
            decimals=0,
            width=8,
            empty=NOBODY,
        ),
        Panel(
            "Readings",
            "Readings per second of all selected uplinks: stored in the outbox, accepted by the destination, wanted "
            "by nobody, summarised for a report, and withheld by a privacy rule.",
            tuple(
                Query(rate(f"outbox_{what}_total", of=EDGES), what)
                for what in ("taken", "sent", "unwanted", "summarised", "withheld")
            ),
            unit="cps",
            width=8,
            empty=NOBODY,
        ),
    ),
)

OUTBOXES = Row(
    "Outboxes",
    (
        Panel(
            "Waiting readings",
            "Readings that wait in the outbox or are unacknowledged.",
            (Query(_each("outbox_readings"), UPLINK),),
            width=8,
            empty=NOBODY,
        ),
        Panel(
            "Outbox in use",
            "Share of the size limit. The dashed line is the threshold of the alert KittiwakeOutboxNearlyFull.",
            (Query(f"{_each('outbox_bytes')} / {_each('outbox_limit_bytes')}", UPLINK),),
            unit="percentunit",
            thresholds=((0.8, "red"),),
            width=8,
            empty=NOBODY,
        ),
        Panel(
            "Oldest reading",
            "How long the oldest reading has waited in the outbox.",
            (Query(_each("outbox_oldest_seconds"), UPLINK),),
            unit="s",
            width=8,
            empty=NOBODY,
        ),
        Panel(
            "Lost readings",
            "Readings dropped in the last 5 minutes, by reason. The alert KittiwakeDataLost names the edge.",
            (Query(grown("outbox_dropped_total", by="reason", of=EDGES, window="5m"), "{{reason}}"),),
            kind="stacked",
            empty=NOBODY,
        ),
        Panel(
            "Refused readings",
            "Readings that the destination has refused, and that are kept for a retry.",
            (Query(_each("outbox_refused_readings"), UPLINK),),
            empty=NOBODY,
        ),
    ),
)

BOARD = Board(
    "kittiwake-edges",
    "Kittiwake / Edges and links",
    "The uplinks and outboxes of all edges and links.",
    (UPLINKS, OUTBOXES),
    by_edge=True,
)
