"""Builds PromQL expressions for the cluster selected by `$cluster`.

Metric names omit the prefix `kittiwake_` and are checked against the catalogue. The argument `by` lists the labels to
group by, and `of` adds label matchers.
"""

from cluster.metrics.catalogue import METRICS, PREFIX, Kind
from cluster.uplink.metrics import UPLINK_METRICS
from configs.grafana.boards import Mark, Query

WINDOW = "$__rate_interval"
CLUSTER = 'cluster="$cluster"'
EDGES = 'cluster=~"$edge"'
"""The matcher for the selected edges and links. As the argument `of`, it replaces the matcher for `$cluster`."""
BY_NAME = {one.name: one for one in (*METRICS, *(one for one, _ in UPLINK_METRICS))}


def metric(name: str, *, of: str = "", kind: Kind | None = None) -> str:
    """Return a metric's selector. Raises KeyError for an unknown metric, or AssertionError for the wrong kind."""
    return _full(name, kind) + chosen(of)


def _full(name: str, kind: Kind | None = None) -> str:
    known = BY_NAME[PREFIX + name]
    assert kind is None or known.kind is kind, f"{name} is a {known.kind.value}, not a {kind.value}"
    return known.name


def recorded(name: str, *, of: str = "") -> str:
    """Return the selector of a recording rule from configs/rules/recording.yml."""
    return name + chosen(of)


def chosen(of: str = "") -> str:
    """Return a label selector for the selected cluster, with the extra matchers `of`."""
    if of == EDGES:
        return f"{{{EDGES}}}"
    return f"{{{CLUSTER},{of}}}" if of else f"{{{CLUSTER}}}"


def rate(name: str, *, by: str = "", of: str = "", window: str = WINDOW) -> str:
    """Return an expression for a counter's summed per-second rate."""
    return f"sum{_by(by)}(rate({metric(name, of=of, kind=Kind.COUNTER)}[{window}]))"


def grown(name: str, *, by: str = "", of: str = "", window: str = WINDOW) -> str:
    """Return an expression for a counter's summed increase within the window."""
    return f"sum{_by(by)}(increase({metric(name, of=of, kind=Kind.COUNTER)}[{window}]))"


def total(name: str, *, by: str = "", of: str = "") -> str:
    return f"sum{_by(by)}({metric(name, of=of, kind=Kind.GAUGE)})"


def greatest(name: str, *, by: str = "", of: str = "") -> str:
    return f"max{_by(by)}({metric(name, of=of, kind=Kind.GAUGE)})"


def buckets(name: str, *, by: str = "", of: str = "", window: str = WINDOW) -> str:
    """Return an expression for the per-second rates of a histogram's buckets."""
    full = _full(name, Kind.HISTOGRAM)
    labels = f"le, {by}" if by else "le"
    return f"sum by ({labels}) (rate({full}_bucket{chosen(of)}[{window}]))"


def quantile(share: float, name: str, *, by: str = "", of: str = "", window: str = WINDOW) -> str:
    return f"histogram_quantile({share:g}, {buckets(name, by=by, of=of, window=window)})"


def mean(name: str, *, by: str = "", of: str = "", window: str = WINDOW) -> str:
    full = _full(name, Kind.HISTOGRAM)
    both = (f"sum{_by(by)}(rate({full}_{part}{chosen(of)}[{window}]))" for part in ("sum", "count"))
    return " / ".join(both)


def quantiles(name: str, *shares: float, of: str = "", window: str = WINDOW) -> tuple[Query, ...]:
    """Return one query per quantile, with legends such as `p50`."""
    return tuple(Query(quantile(share, name, of=of, window=window), f"p{100 * share:g}") for share in shares)


def _by(labels: str) -> str:
    return f" by ({labels}) " if labels else ""


def _titled(expr: str, title: str, label: str = "") -> str:
    """Add the label that Grafana shows as an annotation's title. `$1` in `title` expands to the value of `label`."""
    return f'label_replace({expr}, "alertname", "{title}", "{label}", "(.*)")'


MARKS = (
    Mark(
        "View changes",
        _titled(f"{grown('transitions_total', by='result', window='1m')} > 0", "view $1", "result"),
        "blue",
    ),
    Mark("Recoveries", _titled(f"{grown('recoveries_total', window='1m')} > 0", "recovery"), "red"),
)
"""The annotations of every dashboard."""
