"""The dashboard for rules, conditions and sinks."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, greatest, grown, rate, total

NO_SINKS = "no sink is configured"
NO_GROUPS = "there is no worker group"

RULES = Row(
    "Rules and conditions",
    (
        Panel(
            "Rules and conditions",
            "Subscriptions with a rule, and defined conditions. A stopped condition raises no alarms; "
            "`kittiwake condition list` shows why it has stopped.",
            (
                Query(total("folds"), "rules"),
                Query(greatest("conditions"), "conditions"),
                Query(greatest("conditions_stopped"), "stopped conditions"),
            ),
            kind="steps",
            decimals=0,
            width=8,
        ),
        Panel(
            "Readings processed",
            "Matching publications that rules process per second.",
            (Query(rate("folded_total"), "readings"),),
            unit="cps",
            width=8,
        ),
        Panel(
            "Results",
            "Results of rules in the last 5 minutes, and the times that a rule has lost its state.",
            (
                Query(grown("told_total", window="5m"), "results"),
                Query(grown("told_late_total", window="5m"), "for late readings"),
                Query(grown("fold_restarts_total", window="5m"), "restarts"),
            ),
            width=8,
        ),
        Panel(
            "Readings skipped",
            "Readings that a rule could not use, by reason. They cannot raise an alarm.",
            (Query(rate("rule_skipped_total", by="reason"), "{{reason}}"),),
            unit="cps",
            kind="stacked",
            width=8,
        ),
        Panel(
            "Keys",
            "Keys, such as devices, for which rules hold state.",
            (Query(total("fold_rows"), "keys"),),
            width=8,
        ),
        Panel(
            "Memory of rules",
            "Approximate memory of the rules' state at each connection point.",
            (Query(total("fold_bytes", by="slot"), "connection_point {{slot}}"),),
            unit="bytes",
            width=8,
        ),
    ),
)

SINKS = Row(
    "Sinks",
    (
        Panel(
            "Sinks that cannot deliver",
            "1 for each sink that cannot deliver. After a minute, this raises the alert KittiwakeNotDelivering.",
            (Query(f"1 - {greatest('sink_up', by='sink')}", "{{sink}}"),),
            kind="stacked_steps",
            decimals=0,
            width=8,
            empty=NO_SINKS,
        ),
        Panel(
            "Failed attempts",
            "Failed attempts in the last 5 minutes. `kittiwake sink list` shows the error.",
            (Query(grown("sink_failures_total", by="sink", window="5m"), "{{sink}}"),),
            width=8,
            empty=NO_SINKS,
        ),
        Panel(
            "Lag",
            "Age of the oldest notification that a sink is writing. The dashed line is the threshold of the alert "
            "KittiwakeSinkLags.",
            (Query(greatest("sink_lag_seconds", by="sink"), "{{sink}}"),),
            unit="s",
            thresholds=((300, "red"),),
            width=8,
            empty=NO_SINKS,
        ),
        Panel(
            "Delivered",
            "Notifications that each sink delivers per second.",
            (Query(rate("sink_notifications_total", by="sink", of='outcome="delivered"'), "{{sink}}"),),
            unit="cps",
            empty=NO_SINKS,
        ),
        Panel(
            "Not delivered",
            "Notifications that were dropped or became dead letters in the last 5 minutes.",
            (
                Query(
                    grown("sink_notifications_total", by="sink, outcome", of='outcome!="delivered"', window="5m"),
                    "{{sink}}: {{outcome}}",
                ),
            ),
            kind="stacked",
            empty=NO_SINKS,
        ),
    ),
)

GROUPS = Row(
    "Worker groups",
    (
        Panel(
            "Backlog",
            "Unacknowledged notifications of each worker group.",
            (Query(greatest("group_backlog", by="user, group"), "{{group}} {{user}}"),),
            width=8,
            empty=NO_GROUPS,
        ),
        Panel(
            "Age of the backlog",
            "Time since each group's oldest unacknowledged notification was published. The dashed line is the "
            "threshold of the alert KittiwakeGroupLags.",
            (Query(greatest("group_backlog_age_seconds", by="user, group"), "{{group}} {{user}}"),),
            unit="s",
            thresholds=((300, "red"),),
            width=8,
            empty=NO_GROUPS,
        ),
        Panel(
            "Members",
            "Members of each worker group, including standbys.",
            (Query(greatest("group_members", by="user, group"), "{{group}} {{user}}"),),
            decimals=0,
            width=8,
            empty=NO_GROUPS,
        ),
    ),
)

BOARD = Board(
    "kittiwake-rules",
    "Kittiwake / Rules and sinks",
    "Rules, conditions, sinks and worker groups.",
    (RULES, SINKS, GROUPS),
    MARKS,
)
