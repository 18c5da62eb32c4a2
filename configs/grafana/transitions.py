"""The dashboard for view changes and recoveries."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, greatest, grown, mean, quantiles, rate

RECENT = "5m"
"""The query window. View changes are rare, so a shorter window would usually be empty."""

NOW = Row(
    "Changes",
    (
        Panel(
            "In progress",
            "Whether a view change is in progress.",
            (Query(greatest("transition_running")),),
            unit="bool_yes_no",
            kind="number",
            width=4,
            height=5,
            thresholds=((1, "blue"),),
        ),
        Panel(
            "View changes in an hour",
            "View changes by result. One `scale` can make several.",
            (Query(grown("transitions_total", by="result", window="1h"), "{{result}}"),),
            unit="short",
            kind="number",
            width=7,
            height=5,
            decimals=0,
        ),
        Panel(
            "Operations in an hour",
            "Scaling requests by result. `merged` means that a later request superseded it.",
            (Query(grown("operations_total", by="result", window="1h"), "{{result}}"),),
            unit="short",
            kind="number",
            width=7,
            height=5,
            decimals=0,
        ),
        Panel(
            "Recoveries in an hour",
            "Recoveries from failed slices. More than 3 in 15 minutes raise the alert KittiwakeSlicesDieAgainAndAgain.",
            (Query(grown("recoveries_total", window="1h")),),
            unit="short",
            kind="number",
            width=6,
            height=5,
            thresholds=((1, "yellow"), (4, "red")),
            decimals=0,
        ),
        Panel(
            "Running slices",
            "Slices of each layer, stacked. The matcher count is partitions times copies.",
            (Query(greatest("slices", by="layer"), "{{layer}}"),),
            unit="none",
            kind="stacked_steps",
            decimals=0,
            width=6,
        ),
        Panel(
            "Requested change",
            "The target of the latest scaling request minus the running slices.",
            (Query(f"{greatest('slices_wanted', by='layer')} - {greatest('slices', by='layer')} != 0", "{{layer}}"),),
            unit="none",
            kind="steps",
            decimals=0,
            minimum=None,
            width=6,
            empty="every layer has the requested size",
        ),
        Panel(
            "Epoch by slice",
            "The epoch of each slice's view. A view change waits for slices that lag behind.",
            (Query(greatest("view_epoch", by="layer, slot"), "{{layer}} {{slot}}"),),
            unit="none",
            kind="steps",
            decimals=0,
            minimum=None,
        ),
    ),
)

COST = Row(
    "Cost of changes",
    (
        Panel(
            "Duration by phase, mean",
            "View changes of the last 5 minutes. `copy` grows with the number of moved subscriptions, and `switch` "
            "with the messages in flight.",
            (Query(mean("transition_seconds", by="phase", window=RECENT), "{{phase}}"),),
            unit="s",
            logarithmic=True,
            minimum=None,
            empty="no view change in 5 minutes",
        ),
        Panel(
            "Notification latency",
            "Notification latency. View changes are marked on the time axis.",
            quantiles("notification_delay_seconds", 0.5, 0.99),
            unit="s",
            thresholds=((0.1, "red"),),
            logarithmic=True,
            minimum=None,
        ),
        Panel(
            "Moved",
            "Key groups and subscriptions moved to another matcher per minute.",
            (
                Query(grown("moved_groups_total", window="1m"), "key groups"),
                Query(grown("moved_subscriptions_total", window="1m"), "subscriptions"),
            ),
        ),
        Panel(
            "Moved bytes",
            "Bytes of the subscriptions copied to another matcher within a minute.",
            (Query(grown("moved_bytes_total", window="1m"), "bytes"),),
            unit="bytes",
        ),
    ),
)

RECOVERY = Row(
    "Recoveries",
    (
        Panel(
            "Duration of recoveries by phase, mean",
            "Recoveries of the last 5 minutes. `start` is process startup, which spares shorten.",
            (Query(mean("recovery_seconds", by="phase", window=RECENT), "{{phase}}"),),
            unit="s",
            width=8,
            empty="no recovery in 5 minutes",
        ),
        Panel(
            "Slices lost",
            "Slices that are unresponsive or being replaced, by layer.",
            (Query(greatest("slices_lost", by="layer"), "{{layer}}"),),
            unit="none",
            kind="steps",
            width=8,
            decimals=0,
        ),
        Panel(
            "Retransmissions",
            "Publications retransmitted after a slice failed, and the duplicate notifications that were discarded.",
            (
                Query(rate("publications_sent_again_total"), "publications retransmitted"),
                Query(rate("repeats_dropped_total"), "duplicates discarded"),
                Query(rate("publications_abandoned_total"), "publications abandoned"),
            ),
            unit="cps",
            width=8,
        ),
    ),
)

BOARD = Board(
    "kittiwake-transitions",
    "Kittiwake / Transitions",
    "View changes and recoveries, with their duration and the data moved.",
    (NOW, COST, RECOVERY),
    MARKS,
)
