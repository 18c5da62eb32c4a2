"""The dashboard for the autoscaler's proposals, decisions, objectives and cost."""

from configs.grafana.boards import Board, Panel, Query, Row
from configs.grafana.promql import MARKS, greatest, grown, rate

CHOSEN = 'layer=~"$layer"'
DECISION = 'trigger="decision"'
RUNNING = greatest("slices", by="layer", of=CHOSEN)
NOBODY = "no autoscaler runs"

PROPOSALS = Row(
    "Decisions",
    (
        Panel(
            "Proposals by trigger",
            "Proposed slices before rounding up. The largest proposal wins. Forecasts can only raise it, and cost and"
            " efficiency limits can only lower it. Workers are shown as connection points.",
            (
                Query(
                    greatest("desired_replicas", by="layer, trigger", of=f'{CHOSEN},trigger!="decision"'),
                    "{{layer}}: {{trigger}}",
                ),
            ),
            unit="none",
            decimals=1,
            empty=NOBODY,
        ),
        Panel(
            "Running slices",
            "Slices of each layer, stacked. The matcher count is partitions times copies.",
            (Query(RUNNING, "{{layer}}"),),
            unit="none",
            kind="stacked_steps",
            decimals=0,
            width=6,
        ),
        Panel(
            "Decided change",
            "The decided number of slices minus the running number. In the mode `advise`, a difference remains until "
            "you scale the layer.",
            (
                Query(
                    f"{greatest('desired_replicas', by='layer', of=f'{CHOSEN},{DECISION}')} - {RUNNING} != 0",
                    "{{layer}}",
                ),
            ),
            unit="none",
            kind="steps",
            decimals=0,
            minimum=None,
            width=6,
            empty="no change is decided",
        ),
        Panel(
            "Decisions by direction",
            "Scale-out and scale-in decisions per minute. If they alternate, increase stabilization_window_s.",
            (
                Query(
                    grown("decisions_total", by="direction", of=f'{CHOSEN},direction!="stay"', window="1m"),
                    "{{direction}}",
                ),
            ),
            kind="stacked",
            empty=NOBODY,
        ),
        Panel(
            "Prevented changes, by reason",
            "Proposals blocked per minute. For details, run `kittiwake autoscaler explain`.",
            (
                Query(
                    grown("decision_blocked_total", by="layer, reason", of=CHOSEN, window="1m"),
                    "{{layer}}: {{reason}}",
                ),
            ),
            kind="stacked",
            empty="no blocked changes",
        ),
    ),
)

OBJECTIVES = Row(
    "Objectives",
    (
        Panel(
            "Error budget left",
            "Share of each objective's error budget that is left. At 0 the objective is missed; "
            "the burn rate shows by how much.",
            (Query(f"clamp_min({greatest('slo_budget_left', by='slo')}, 0)", "{{slo}}"),),
            unit="percentunit",
            maximum=1,
            empty="no objectives",
        ),
        Panel(
            "Burn rate",
            "At a burn rate of 1, the error budget lasts exactly the objective's period. The dashed lines are the "
            "scale-out thresholds of the bundled policies' slow and fast windows.",
            (Query(greatest("slo_burn_rate", by="slo, window"), "{{slo}}, {{window}}"),),
            thresholds=((2, "yellow"), (10, "red")),
            empty="no objectives",
        ),
    ),
)

MODEL = Row(
    "Efficiency and cost",
    (
        Panel(
            "Utilisation",
            "Utilisation of each layer's busiest slice, as measured by the autoscaler.",
            (Query(greatest("utilisation", by="layer", of=CHOSEN), "{{layer}}"),),
            unit="percentunit",
            thresholds=((0.7, "yellow"), (0.85, "red")),
            empty=NOBODY,
        ),
        Panel(
            "Efficiency",
            "Speed-up divided by the number of slices. Below 40 % the balanced policy does not grow any further.",
            (Query(greatest("efficiency", by="layer", of=CHOSEN), "{{layer}}"),),
            unit="percentunit",
            maximum=1,
            thresholds=((0.4, "red"),),
            empty="not enough sizes seen",
        ),
        Panel(
            "Serial fraction (Karp and Flatt)",
            "Measured fraction of the work that does not parallelise. If it rises with the number of slices, the "
            "cause is overhead, and more slices will not help. Hidden below 10 % utilisation, where fixed costs "
            "dominate the measurement.",
            (
                Query(
                    f"clamp({greatest('karp_flatt', by='layer', of=CHOSEN)}, 0, 1) "
                    f"and {greatest('utilisation', by='layer', of=CHOSEN)} >= 0.1",
                    "{{layer}}",
                ),
            ),
            unit="percentunit",
            maximum=1,
            empty="too little load, or not enough sizes seen",
        ),
        Panel(
            "Cost",
            "Cost per hour and per million notifications at the current rate, in the policy's currency.",
            (
                Query(greatest("cost_per_hour"), "per hour"),
                Query(
                    f"{greatest('cost_per_hour')} / ({rate('delivered_total')} * 3600 / 1000000 > 0)",
                    "per million notifications",
                ),
            ),
            unit="short",
            empty="the policy has no prices",
        ),
    ),
)

BOARD = Board(
    "kittiwake-autoscaler",
    "Kittiwake / Autoscaler",
    "The autoscaler's inputs, proposals, decisions and cost.",
    (PROPOSALS, OBJECTIVES, MODEL),
    MARKS,
    by_layer=True,
)
