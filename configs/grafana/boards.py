"""A small dashboard model of rows, panels and queries, and its conversion to the Grafana SDK's model.

Queries may use the variables `$__rate_interval`, `$cluster`, `$layer` and `$edge`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, cast

from grafana_foundation_sdk.builders import common as common_builders
from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.builders import heatmap, prometheus, stat, timeseries
from grafana_foundation_sdk.models import common
from grafana_foundation_sdk.models import dashboard as models
from grafana_foundation_sdk.models import heatmap as heatmap_models
from grafana_foundation_sdk.models import prometheus as prometheus_models

WIDTH = 24
"""Columns of Grafana's grid."""

SOURCE = models.DataSourceRef(type_val="prometheus", uid="${source}")
"""The data source comes from a dashboard variable, so that the dashboards work with any Prometheus."""
SQL_SOURCE = models.DataSourceRef(type_val="grafana-postgresql-datasource", uid="${source}")

Kind = Literal["lines", "stacked", "steps", "stacked_steps", "number", "heatmap"]
"""The panel type. `steps` is a step chart, and `number` shows only the latest value."""

Color = Literal["green", "yellow", "orange", "red", "blue", "text"]


@dataclass(frozen=True)
class Query:
    """A PromQL expression and its legend template, which may contain `{{label}}`, or an SQL query."""

    expr: str
    legend: str = ""


@dataclass(frozen=True)
class Panel:
    """A chart. `unit` is a Grafana unit id. `thresholds` are ascending; lower values get the colour `base`."""

    title: str
    description: str
    queries: tuple[Query, ...]
    unit: str = "short"
    kind: Kind = "lines"
    width: int = 12
    height: int = 8
    thresholds: tuple[tuple[float, Color], ...] = ()
    base: Color = "green"
    minimum: float | None = 0
    maximum: float | None = None
    decimals: int | None = None
    logarithmic: bool = False
    empty: str = "no data"

    def __post_init__(self) -> None:
        assert 0 < self.width <= WIDTH, f"{self.title}: {self.width} columns"
        assert self.queries, f"{self.title} has no queries"
        values = [value for value, _ in self.thresholds]
        assert values == sorted(values), f"{self.title}: thresholds do not ascend"


@dataclass(frozen=True)
class Row:
    title: str
    panels: tuple[Panel, ...]


@dataclass(frozen=True)
class Mark:
    """An annotation on every panel's time axis. Its title is the label `alertname`."""

    name: str
    expr: str
    color: Color


@dataclass(frozen=True)
class Board:
    """A dashboard. `by_layer` adds the variable `$layer`, for use as `layer=~"$layer"`.

    `by_edge` replaces `$cluster` with `$edge`, which selects any number of edges and links.

    A dashboard with `sql_variables` (names and queries) reads PostgreSQL. Its last variable takes several values.
    """

    uid: str
    title: str
    description: str
    rows: tuple[Row, ...]
    marks: tuple[Mark, ...] = ()
    by_layer: bool = False
    by_edge: bool = False
    sql_variables: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class SqlTarget:
    """A query of the PostgreSQL data source, for which the SDK has no builder."""

    ref_id: str
    sql: str

    def build(self) -> Any:
        fixed = {"datasource": SQL_SOURCE, "editorMode": "code", "format": "time_series", "rawQuery": True}
        return fixed | {"refId": self.ref_id, "rawSql": self.sql}


TAG = "kittiwake"

Builder = timeseries.Panel | stat.Panel | heatmap.Panel


def to_grafana(board: Board) -> models.Dashboard:
    made = (
        builders.Dashboard(board.title)
        .uid(board.uid)
        .description(board.description)
        .tags([TAG])
        .editable()
        .refresh("10s")
        .time("now-1h", "now")
        .timezone("browser")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .link(
            builders.DashboardLink("Kittiwake")
            .type(models.DashboardLinkType.DASHBOARDS)
            .tags([TAG])
            .as_dropdown(True)
            .keep_time(True)
        )
    )
    source, label = (SQL_SOURCE, "PostgreSQL") if board.sql_variables else (SOURCE, "Prometheus")
    made.with_variable(builders.DatasourceVariable("source").label(label).type(str(source.type_val)))
    if board.sql_variables:
        variables = [_variable(name, query).datasource(SQL_SOURCE) for name, query in board.sql_variables]
        variables[-1].multi(True).include_all(True)
        for variable in variables:
            made.with_variable(variable)
        made.time("now-7d", "now").refresh("1m")
    elif board.by_edge:
        edges = _variable("edge", "label_values(kittiwake_uplink_connected, cluster)")
        made.with_variable(edges.multi(True).include_all(True).all_value(".*"))  # a link may lack the label
    else:
        made.with_variable(_variable("cluster", "label_values(kittiwake_slices, cluster)"))
    if board.by_layer:
        layers = _variable("layer", 'label_values(kittiwake_slices{cluster="$cluster"}, layer)')
        made.with_variable(layers.multi(True).include_all(True).all_value(".+"))
    for mark in board.marks:
        made.annotation(
            builders.AnnotationQuery()
            .name(mark.name)
            .datasource(SOURCE)
            .enable(True)
            .icon_color(mark.color)
            .expr(mark.expr)
        )
    number = top = 0
    for row in board.rows:
        number += 1
        made.with_row(builders.Row(row.title).id(number).grid_pos(models.GridPos(h=1, w=WIDTH, x=0, y=top)))
        top += 1
        left = tallest = 0
        for panel in row.panels:
            number += 1
            if left + panel.width > WIDTH:
                top, left, tallest = top + tallest, 0, 0
            place = models.GridPos(h=panel.height, w=panel.width, x=left, y=top)
            made.with_panel(_panel(panel, source).id(number).grid_pos(place))
            left, tallest = left + panel.width, max(tallest, panel.height)
        top += tallest
    return made.build()


def _variable(name: str, query: str) -> builders.QueryVariable:
    return (
        builders.QueryVariable(name)
        .label(name.capitalize())
        .datasource(SOURCE)
        .query(query)
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
    )


def _panel(panel: Panel, source: models.DataSourceRef) -> Builder:
    made: Builder = _KINDS[panel.kind](panel)
    made.title(panel.title).description(panel.description).datasource(source).unit(panel.unit).no_value(panel.empty)
    if panel.minimum is not None and panel.kind != "heatmap":
        made.min(panel.minimum)
    if panel.maximum is not None:
        made.max(panel.maximum)
    if panel.decimals is not None:
        made.decimals(panel.decimals)
    steps = [models.Threshold(None, panel.base), *(models.Threshold(value, color) for value, color in panel.thresholds)]
    made.thresholds(builders.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(steps))
    for place, query in enumerate(panel.queries):
        if source is SQL_SOURCE:
            made.with_target(cast("Any", SqlTarget(chr(ord("A") + place), query.expr)))
            continue
        target = prometheus.Dataquery().ref_id(chr(ord("A") + place)).datasource(SOURCE).expr(query.expr)
        # The last value of a range would still show a cluster that has vanished.
        target = target.instant() if panel.kind == "number" else target.range()
        if query.legend:
            target.legend_format(query.legend)
        if panel.kind == "heatmap":
            target.format(prometheus_models.PromQueryFormat.HEATMAP)
        made.with_target(target)
    return made


def _lines(panel: Panel) -> timeseries.Panel:
    made = (
        timeseries.Panel()
        .legend(
            common_builders.VizLegendOptions()
            .display_mode(common.LegendDisplayMode.TABLE)
            .placement(common.LegendPlacement.BOTTOM)
            .show_legend(True)
            .calcs(["lastNotNull", "max"])
        )
        .tooltip(
            common_builders.VizTooltipOptions().mode(common.TooltipDisplayMode.MULTI).sort(common.SortOrder.DESCENDING)
        )
        .line_width(2 if panel.kind == "steps" else 1)
        .fill_opacity(10)
        .show_points(common.VisibilityMode.AUTO)
        .span_nulls(False)
        .color_scheme(builders.FieldColor().mode(models.FieldColorModeId.PALETTE_CLASSIC))
    )
    if panel.thresholds:
        made.thresholds_style(common_builders.GraphThresholdsStyleConfig().mode(common.GraphThresholdsStyleMode.DASHED))
    if panel.logarithmic:
        made.scale_distribution(common_builders.ScaleDistributionConfig().type(common.ScaleDistribution.LOG).log(10))
    if panel.kind in ("steps", "stacked_steps"):
        made.line_interpolation(common.LineInterpolation.STEP_AFTER)
    if panel.kind in ("stacked", "stacked_steps"):
        made.stacking(common_builders.StackingConfig().mode(common.StackingMode.NORMAL).group("A")).fill_opacity(40)
    return made


def _number(panel: Panel) -> stat.Panel:
    # Without this mapping, "no data" would have the colour of the lowest threshold, which is often green.
    empty = models.ValueMappingResult(text=panel.empty, color="text")
    options = models.DashboardSpecialValueMapOptions(models.SpecialValueMatch.NULL, empty)
    return (
        stat.Panel()
        .mappings([models.SpecialValueMap(options)])
        .reduce_options(common_builders.ReduceDataOptions().calcs(["lastNotNull"]))
        .graph_mode(common.BigValueGraphMode.NONE)
        .color_mode(common.BigValueColorMode.VALUE)
        .text_mode(common.BigValueTextMode.AUTO)
        .color_scheme(builders.FieldColor().mode(models.FieldColorModeId.THRESHOLDS))
    )


def _heatmap(panel: Panel) -> heatmap.Panel:
    return (
        heatmap.Panel()
        .calculate(False)
        .cell_gap(1)
        .color(
            heatmap.HeatmapColorOptions()
            .mode(heatmap_models.HeatmapColorMode.SCHEME)
            .scheme("Oranges")
            .scale(heatmap_models.HeatmapColorScale.EXPONENTIAL)
            .exponent(0.5)
            .steps(64)
        )
        .y_axis(heatmap.YAxisConfig().unit(panel.unit))
        .scale_distribution(common_builders.ScaleDistributionConfig().type(common.ScaleDistribution.LINEAR))
        .show_legend()
        .hide_y_histogram()
    )


_KINDS: dict[Kind, Callable[[Panel], Builder]] = {
    "lines": _lines,
    "stacked": _lines,
    "steps": _lines,
    "stacked_steps": _lines,
    "number": _number,
    "heatmap": _heatmap,
}
