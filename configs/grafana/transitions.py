"""The dashboard for view changes and recoveries."""

from __future__ import annotations

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, greatest, grown, mean, quantiles, rate, total

RECENT = "5m"
"""The query window. View changes are rare, so a shorter window would usually be empty."""

NOW = Row(
    "Changes",
    (
        Panel(
            "Under way",
            "Whether the view changes at the moment.",
            (Query(greatest("transition_running")),),
            unit="bool_yes_no",
            kind="number",
            width=4,
            height=5,
            thresholds=((1, "blue"),),
        ),
        Panel(
            "View changes in an hour",
            "View changes by result. One `scale` makes several, as key groups move in waves.",
            (Query(grown("transitions_total", by="result", window="1h"), "{{result}}"),),
            unit="short",
            kind="number",
            width=7,
            height=5,
            decimals=0,
        ),
        Panel(
            "Operations in an hour",
            "Requests for other sizes, by result; `merged`: a later request took its place.",
            (Query(grown("operations_total", by="result", window="1h"), "{{result}}"),),
            unit="short",
            kind="number",
            width=7,
            height=5,
            decimals=0,
        ),
        Panel(
            "Recoveries in an hour",
            "Each replaces one dead slice or several. More than 3 in 15 minutes raise the alert "
            "KittiwakeSlicesDieAgainAndAgain.",
            (Query(grown("recoveries_total", window="1h")),),
            unit="short",
            kind="number",
            width=6,
            height=5,
            thresholds=((1, "yellow"), (4, "red")),
            decimals=0,
        ),
        Panel(
            "Slices, there and wanted",
            "Slices that run, and slices asked for last. An operation leads from the one to the other.",
            (
                Query(greatest("slices", by="layer"), "{{layer}}"),
                Query(greatest("slices_wanted", by="layer"), "{{layer}} wanted"),
            ),
            unit="none",
            kind="steps",
            decimals=0,
        ),
        Panel(
            "Number of the view, by slice",
            "Every slice follows the coordinator; a view change waits for one whose number is lower.",
            (Query(greatest("view_epoch", by="layer, slot"), "{{layer}} {{slot}}"),),
            unit="none",
            kind="steps",
            decimals=0,
            minimum=None,
        ),
    ),
)

COST = Row(
    "What changes cost",
    (
        Panel(
            "Duration by phase, mean",
            "Duration of the view changes of the last 5 minutes. `copy` grows with the subscriptions that move, "
            "`switch` with the messages on their way between slices.",
            (Query(mean("transition_seconds", by="phase", window=RECENT), "{{phase}}"),),
            unit="s",
            logarithmic=True,
            minimum=None,
            empty="no view change in 5 minutes",
        ),
        Panel(
            "Notification delay",
            "Delay that subscribers notice during view changes, which are marked on the time axis.",
            quantiles("notification_delay_seconds", 0.5, 0.99),
            unit="s",
            thresholds=((0.1, "red"),),
            logarithmic=True,
            minimum=None,
        ),
        Panel(
            "Moved",
            "Key groups that have got another matcher, and subscriptions copied for that, within a minute.",
            (
                Query(grown("moved_groups_total", window="1m"), "key groups"),
                Query(grown("moved_subscriptions_total", window="1m"), "subscriptions"),
            ),
            width=8,
        ),
        Panel(
            "Moved bytes",
            "Bytes of the subscriptions copied to another matcher within a minute.",
            (Query(grown("moved_bytes_total", window="1m"), "bytes"),),
            unit="bytes",
            width=8,
        ),
        Panel(
            "Parked",
            "Publications and changes of subscriptions that the strategy `stop_swap` holds back; 0 with all others.",
            (Query(total("parked", by="what"), "{{what}}"),),
            width=8,
        ),
    ),
)

RECOVERY = Row(
    "Recoveries",
    (
        Panel(
            "Duration of recoveries by phase, mean",
            "Duration of the recoveries of the last 5 minutes. `start` is the time for a new process; spares make it "
            "short.",
            (Query(mean("recovery_seconds", by="phase", window=RECENT), "{{phase}}"),),
            unit="s",
            width=8,
            empty="no recovery in 5 minutes",
        ),
        Panel(
            "Slices lost",
            "Slices that do not answer or are being replaced, by layer.",
            (Query(greatest("slices_lost", by="layer"), "{{layer}}"),),
            unit="none",
            kind="steps",
            width=8,
            decimals=0,
        ),
        Panel(
            "Sent again",
            "Publications sent once more after a slice died, and the notifications that came twice by that and were "
            "left out.",
            (
                Query(rate("publications_sent_again_total"), "publications sent again"),
                Query(rate("repeats_dropped_total"), "notifications left out"),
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
    "Changes of the view: what they moved, how long each phase took, what they cost; and recoveries.",
    (NOW, COST, RECOVERY),
    MARKS,
)
