"""The dashboard for the utilisation, memory and queues of each slice."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, buckets, greatest, mean, quantile, rate, total

CHOSEN = 'layer=~"$layer"'
TO_CHOSEN = 'to=~"$layer"'
ACCESS_POINTS = 'layer="access_point"'
MATCHERS_ONLY = 'layer="matcher"'
SLICE = "{{layer}} {{slot}}"
MATCHER = "matcher {{slot}}"

LOAD = Row(
    "Load",
    (
        Panel(
            "Utilisation",
            "Fraction of time that a slice is busy. One high slice indicates a slow machine or uneven load. If all "
            "slices of a layer are high, scale the layer out.",
            (Query(rate("useful_seconds_total", by="layer, slot", of=CHOSEN), SLICE),),
            unit="percentunit",
            thresholds=((0.7, "yellow"), (0.85, "red")),
        ),
        Panel(
            "CPU",
            "CPU use of the slice's process. A value well above utilisation indicates garbage collection, Ray or "
            "kernel work. A value well below it means that the machine is short of cores. "
            "Slices that share a process all show its value.",
            (Query(rate("cpu_seconds_total", by="layer, slot", of=CHOSEN), SLICE),),
            unit="percentunit",
        ),
        Panel(
            "Processes",
            "The processes that host slices, the workers among them, and each layer's slices that share their process. "
            "A worker has one slice of every layer, and its load is the CPU use shown for any of them.",
            (
                Query(greatest("slice_processes"), "processes"),
                Query(greatest("workers"), "workers"),
                Query(greatest("slices_shared", by="layer", of=CHOSEN), "shared: {{layer}}"),
            ),
            unit="none",
            decimals=0,
        ),
        Panel(
            "Processes that do not scale",
            "Share of one core that the coordinator, the sinks, the web and NGSI servers and each link use. More "
            "slices do not help a process that is near 100 %.",
            (Query(greatest("service_load_ratio", by="name"), "{{name}}"),),
            unit="percentunit",
            thresholds=((0.7, "yellow"), (0.85, "red")),
        ),
        Panel(
            "Backlog of messages",
            "The most unacknowledged batches that one slice has sent to a layer. A backlog "
            "that grows above the dashed line raises the alert KittiwakeBacklogGrowing.",
            (Query(greatest("lane_backlog_messages", by="to", of=TO_CHOSEN), "to {{to}}"),),
            thresholds=((500, "red"),),
        ),
        Panel(
            "Backlog of bytes",
            "Unacknowledged bytes sent to each layer, bounded by the publishers' credit.",
            (Query(total("lane_backlog_bytes", by="to", of=TO_CHOSEN), "to {{to}}"),),
            unit="bytes",
        ),
        Panel(
            "Memory",
            "Resident memory of each slice's process. About 150 MB is Ray and Python. Slices that share a process "
            "all show its value.",
            (Query(total("resident_bytes", by="layer, slot", of=CHOSEN), SLICE),),
            unit="bytes",
        ),
        Panel(
            "Publications",
            "Publications per second at each slice. Every matcher partition sees all publications, and its copies "
            "divide them.",
            (
                Query(rate("publications_accepted_total", by="slot"), "connection_point {{slot}}"),
                Query(rate("publications_routed_total", by="slot"), "access_point {{slot}}"),
                Query(rate("publications_searched_total", by="slot"), MATCHER),
                Query(rate("publications_released_total", by="slot"), "exit_point {{slot}}"),
            ),
            unit="cps",
        ),
    ),
)

DELAY = Row(
    "Latency breakdown",
    (
        Panel(
            "Age on arrival, p99",
            "Age of publications on arrival at each layer. The difference between two layers is the processing time "
            "of the first plus the queueing time of the second.",
            (
                Query(quantile(0.99, "publication_age_seconds", by="layer"), "{{layer}}"),
                Query(quantile(0.99, "notification_delay_seconds"), "delivered"),
            ),
            unit="s",
            logarithmic=True,
            minimum=None,
        ),
        Panel(
            "Match time of a publication, mean",
            "Time to match a batch, divided by its publications. It grows with the subscriptions of the matcher.",
            (Query(mean("match_seconds", by="slot"), MATCHER),),
            unit="s",
        ),
        Panel(
            "Match time distribution",
            "Publications per second, by match time.",
            (Query(buckets("match_seconds"), "{{le}}"),),
            unit="s",
            kind="heatmap",
        ),
        Panel(
            "Size of batches, mean",
            "Publications per batch. Batches grow with the load, because pending input is sent together.",
            (
                Query(
                    f"{rate('publications_routed_total', by='slot')} / "
                    f"{rate('batches_total', by='slot', of=ACCESS_POINTS)}",
                    "access_point {{slot}}",
                ),
                Query(
                    f"{rate('publications_searched_total', by='slot')} / "
                    f"{rate('batches_total', by='slot', of=MATCHERS_ONLY)}",
                    MATCHER,
                ),
            ),
            unit="short",
        ),
    ),
)

MATCHERS = Row(
    "Matchers",
    (
        Panel(
            "Grid",
            "Partitions split the subscriptions: add them for memory and frequent subscription changes. Copies split "
            "the publications: add them for throughput and failover. Matchers are partitions times copies.",
            (Query(greatest("matcher_partitions"), "partitions"), Query(greatest("matcher_copies"), "copies")),
            unit="none",
            kind="steps",
            decimals=0,
            width=6,
        ),
        Panel(
            "Subscriptions",
            "Subscriptions that each matcher holds. Partitions share them evenly, and the copies of a partition hold "
            "the same ones.",
            (Query(total("subscriptions", by="slot", of=MATCHERS_ONLY), MATCHER),),
            width=6,
        ),
        Panel(
            "Memory of subscriptions",
            "Memory used by the matching index and by the filters' normal forms.",
            (
                Query(total("index_bytes", by="slot"), "index of {{slot}}"),
                Query(total("subscription_bytes", by="slot"), "normal forms of {{slot}}"),
            ),
            unit="bytes",
            width=6,
        ),
        Panel(
            "Hits",
            "Matching subscriptions found per second.",
            (Query(rate("hits_total", by="slot"), MATCHER),),
            unit="cps",
            width=6,
        ),
    ),
)

JOINING = Row(
    "Access points and exit points",
    (
        Panel(
            "Released publications",
            "Publications released by exit points. `repeated` counts discarded duplicates, such as retransmissions.",
            (Query(rate("publications_released_total", by="outcome"), "{{outcome}}"),),
            unit="cps",
            width=6,
        ),
        Panel(
            "Incomplete",
            "Batch parts that wait at an exit point for a matcher's reply or an earlier part. Growth indicates a slow"
            " matcher.",
            (Query(total("incomplete_shares", by="slot"), "exit_point {{slot}}"),),
            width=6,
        ),
        Panel(
            "Subscription changes",
            "Subscriptions opened, updated or closed per second.",
            (Query(rate("subscription_changes_total", of=ACCESS_POINTS), "changes"),),
            unit="cps",
            width=6,
        ),
        Panel(
            "Tracked publishers",
            "Publishers whose last sequence number is tracked for deduplication.",
            (Query(total("publishers_known"), "publishers"),),
            width=6,
        ),
    ),
)

BOARD = Board(
    "kittiwake-layers",
    "Kittiwake / Layers",
    "Utilisation, memory and queues of each slice.",
    (LOAD, DELAY, MATCHERS, JOINING),
    MARKS,
    by_layer=True,
)
