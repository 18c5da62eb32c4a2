"""Renders the report as one self-contained HTML page, without scripts or external resources."""

from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path

from cluster.readings.limits import Limit
from cluster.spark.jobs import charts
from cluster.spark.jobs.charts import GRADES, name_of
from cluster.spark.jobs.facts import Compliance, Facts, Phase, length_of
from cluster.spark.jobs.interest import weighted_quantile
from cluster.spark.jobs.svg import number

STYLE = Path(__file__).with_name("report.css")
FIRST = ("no2", "o3", "pm10", "pm25", "so2", "co", "no", "nox", "benzene")
"""The quantities that the report lists first. Others follow alphabetically."""

AVERAGINGS = {"hour": "hour", "eight_hours": "8 hours, day's highest", "day": "day", "year": "year"}
HEAT_MAPS = 4
RANGES_MAX = 500

AGAIN = '<meta http-equiv="refresh" content="5">'  # a preliminary page has this and MORE
MORE = "<p>More results are being computed; this page reloads automatically.</p>"

Cell = tuple[str, str]
"""A table cell's CSS class ("n" for numbers, else empty) and its HTML content."""


def page(facts: Facts, title: str) -> str:
    sections = (
        ("summary", "At a glance", _summary(facts)),
        ("map", "Where limits were exceeded", _maps(facts)),
        ("range", "Time out of range", _ranges(facts) + _excursions(facts)),
        ("limits", "Limit values", _limits(facts) + _episodes(facts)),
        ("series", "Over time", _series(facts)),
        ("week", "Hour by weekday", _heat_maps(facts)),
        ("top", "The highest readings", _top(facts)),
        ("delay", "Delay in the cluster", _delay(facts)),
    )
    shown = [(key, escape(heading), body) for key, heading, body in sections if body]
    links = "".join(f'<a href="#{key}">{heading}</a>' for key, heading, _ in shown)
    bodies = "".join(
        f'<section id="{key}" aria-labelledby="{key}-heading"><h2 id="{key}-heading">{heading}</h2>{body}</section>'
        for key, heading, body in shown
    )
    again, more = ("", "") if facts.whole else (AGAIN, MORE)
    return (
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        '<meta name="color-scheme" content="light dark">'
        f"{again}<title>{escape(title)}</title><style>{STYLE.read_text(encoding='utf-8')}</style></head><body>"
        f"<header><h1>{escape(title)}</h1><p>{_subtitle(facts)}</p>{more}<nav>{links}</nav></header><main>{bodies}</main>"
        "<footer>Made by <code>kittiwake analyse report</code>. Means of too few hours are left out; "
        "<code>limits.yaml</code> names the sources of the limit values.</footer></body></html>\n"
    )


def ordered(quantities: Iterable[str]) -> list[str]:
    """Sort quantities into the report's display order."""
    return sorted(quantities, key=lambda each: (FIRST.index(each) if each in FIRST else len(FIRST), each))


def table(head: Sequence[Cell], rows: Iterable[str], *, key: str = "", caption: str = "") -> str:
    """Render a horizontally scrollable table. `rows` are complete `<tr>` elements."""
    names = "".join(f'<th scope="col"{_class(class_)}>{escape(words)}</th>' for class_, words in head)
    caption_tag = f"<caption>{escape(caption)}</caption>" if caption else ""
    id_attribute = f' id="{key}"' if key else ""
    body = f"<thead><tr>{names}</tr></thead><tbody>{''.join(rows)}</tbody>"
    return f'<div class="wide"><table{id_attribute}>{caption_tag}{body}</table></div>'


def row(*cells: Cell, first: str = "") -> str:
    """Render a table row. `first` is the HTML of its header cell."""
    inside = "".join(f"<td{_class(class_)}>{html}</td>" for class_, html in cells)
    return f"<tr>{first}{inside}</tr>"


def _row_header(words: str) -> str:
    return f'<th scope="row">{escape(words)}</th>'


def _heading(noun: str) -> str:
    return noun[:1].upper() + noun[1:]


def _class(name: str) -> str:
    return f' class="{name}"' if name else ""


def _with_unit(facts: Facts, quantity: str) -> str:
    unit = facts.units.get(quantity)
    return f"{name_of(quantity)}, {unit}" if unit else name_of(quantity)


def _subtitle(facts: Facts) -> str:
    if facts.first is None or facts.last is None:
        return "no readings"
    stations = len(facts.stations) + facts.stations_left_out
    span = f"{facts.first:%d %B %Y, %H:%M} to {facts.last:%d %B %Y, %H:%M} ({escape(facts.timezone)})"
    return f"{facts.readings:,} readings of {stations} {escape(facts.noun if stations == 1 else facts.nouns)}, {span}"


def _summary(facts: Facts) -> str:
    stations = len(facts.stations) + facts.stations_left_out
    cards = [
        ("Readings", f"{facts.readings:,}", f"over {length_of(facts).days:,} days"),
        (_heading(facts.nouns), f"{stations}", f"{len(facts.quantities)} quantities"),
    ]
    for each in _sets(facts):
        exceeded = charts.exceeded(facts.compliance, each)
        assessed = {one.station for one in facts.compliance if one.set == each}
        cards.append((each, f"{len(exceeded)} of {len(assessed)}", f"{facts.nouns} with a limit exceeded"))
    if facts.ranges:
        minutes, count = sum(one.minutes_outside for one in facts.ranges), sum(one.excursions for one in facts.ranges)
        cards.append(("Minutes out of range", _minutes(minutes), f"in {count:,} excursion{'s' * (count != 1)}"))
    if facts.summary is not None:
        summary = facts.summary
        rate = f"{summary.publications_per_second:,.0f} a second over {summary.seconds:,.0f} s"
        share = f"{100 * summary.matched_share:.3g} % matched, by {summary.subscriptions_seen:,} subscriptions"
        cards.append(("Publications", f"{summary.publications:,}", rate))
        cards.append(("Matches per publication", number(summary.matches_per_publication.mean), share))
    if facts.delays:
        longest = f"longest {number(max(one.max for one in facts.delays))} ms"
        cards.append(("Delay in the cluster, median", f"{number(_median(facts))} ms", longest))
    shown = "".join(
        f"<div><dt>{escape(name)}</dt><dd><strong>{escape(value)}</strong><span>{escape(words)}</span></dd></div>"
        for name, value, words in cards
    )
    return f'<dl class="cards">{shown}</dl>'


def _median(facts: Facts) -> float:
    """Return the median of the time buckets' median latencies, weighted by publication count."""
    return weighted_quantile(sorted((one.p50, one.publications) for one in facts.delays), 0.5)


def _sets(facts: Facts) -> list[str]:
    assessed = {one.set for one in facts.compliance}
    return [each for each in dict.fromkeys(limit.set for limit in facts.limits.limits) if each in assessed]


def _maps(facts: Facts) -> str:
    drawn = []
    for each in _sets(facts):
        picture = charts.station_map(facts, each)
        if picture:
            drawn.append(_figure(f"map-{_slug(each)}", picture, each))
    if not drawn:
        return ""
    keys = "".join(f'<span><i class="dot {kind}"></i>{words}</span>' for _, kind, words in GRADES)
    left_out, noun = facts.stations_left_out, escape(facts.noun)
    note = f"<p>{left_out} {escape(facts.nouns)} with fewer readings are not drawn.</p>" if left_out else ""
    return (
        f"<p>Each {noun} is a circle with the number of limits that it exceeded. Point at it for details.</p>"
        f'<p class="legend">{keys}<span><i class="dot none"></i>no limit applies</span></p>'
        f'<div class="maps">{"".join(drawn)}</div>{note}'
        f"<details><summary>Results by {noun}</summary>{_station_table(facts)}</details>"
    )


def _station_table(facts: Facts) -> str:
    sets = _sets(facts)
    wrong = {each: charts.exceeded(facts.compliance, each) for each in sets}
    rows = []
    for one in facts.stations:
        words = ["<br>".join(escape(charts.what_of(each)) for each in wrong[set_].get(one.name, ())) for set_ in sets]
        cells = [("", each or "–") for each in words]
        rows.append(row(("n", f"{one.readings:,}"), *cells, first=_row_header(one.name)))
    return table([("", _heading(facts.noun)), ("n", "Readings"), *(("", each) for each in sets)], rows)


def _bounds(limit: Limit) -> str:
    bounds = " to ".join(number(bound, 6) for bound in limit.bounds if bound is not None)
    return f"{'at least ' if limit.value is None else ''}{bounds} {escape(limit.unit)}"


def _minutes(minutes: float) -> str:
    return "< 0.1" if 0 < minutes < 0.05 else f"{minutes:,.1f}".removesuffix(".0")


def _ranges(facts: Facts) -> str:
    limits = {limit.name: limit for limit in facts.limits.limits if limit.averaging == "reading"}
    if not limits or not facts.whole:
        return ""
    rows = []
    for one in facts.ranges[:RANGES_MAX]:
        limit = limits[one.limit]
        verdict = f'<span class="verdict {"bad" if one.excursions else "good"}">'
        minutes = (one.minutes_above, one.minutes_below, one.minutes_within, one.minutes_without_data)
        rows.append(
            row(
                ("", f"{escape(limit.name)}: {'at most ' if limit.low is None else ''}{_bounds(limit)}"),
                ("n", f"{verdict}{escape(_minutes(one.minutes_outside))}</span>"),
                *(("n", escape(_minutes(each))) for each in minutes),
                ("n", f"{one.excursions:,}"),
                *(("n", number(each, 4)) for each in (one.lowest, one.highest)),
                first=_row_header(one.station),
            )
        )
    numbers = ("Minutes out of range", "Above", "Below", "Within", "Without data", "Excursions", "Lowest", "Highest")
    head = [("", _heading(facts.noun)), ("", "Limit"), *(("n", each) for each in numbers)]
    notes = ["A reading counts until the next one. Longer gaps than the limit's gap_minutes are time without data."]
    if len(facts.ranges) > RANGES_MAX:
        notes.append(f"The worst {RANGES_MAX} of {len(facts.ranges):,} rows are shown.")
    if unused := sorted(limits.keys() - {one.limit for one in facts.ranges}):
        notes.append(f"These limits applied to no reading of a named {facts.noun}: {', '.join(unused)}.")
    return f"<p>{escape(' '.join(notes))}</p>{table(head, rows, key='ranges') if rows else ''}"


def _excursions(facts: Facts) -> str:
    rows = [
        row(
            ("", escape(one.limit)),
            ("", f"{one.start:%Y-%m-%d %H:%M:%S}"),
            ("n", escape(_minutes(one.minutes))),
            ("n", f"{number(one.peak, 4)} {escape(one.unit)}"),
            first=_row_header(one.station),
        )
        for one in facts.excursions
    ]
    head = [("", _heading(facts.noun)), ("", "Limit"), ("", f"From ({facts.timezone})")]
    head += [("n", "Minutes"), ("n", "Worst reading")]
    return f"<h3>Longest excursions</h3>{table(head, rows, key='excursions')}" if rows else ""


def _limits(facts: Facts) -> str:
    by_limit: dict[str, list[Compliance]] = {}
    for one in facts.compliance:
        if one.averaging != "reading":
            by_limit.setdefault(one.limit, []).append(one)
    rows = [_limit_row(limit, by_limit[limit.name]) for limit in facts.limits.limits if limit.name in by_limit]
    head = [("", "Limit"), ("", "Mean over"), ("n", "Value"), ("", "Verdict"), ("", f"Worst {facts.noun}")]
    head += [("n", "Times there"), ("n", "Time beyond there"), ("n", "Worst mean")]
    return table(head, rows) if rows else ""


def _limit_row(limit: Limit, results: Sequence[Compliance]) -> str:
    worst = max(results, key=lambda one: (one.exceedances, limit.excess(one.peak)))
    broken = {one.station for one in results if not one.kept}
    yearly = limit.averaging == "year"
    if broken:
        verdict, kind = f"exceeded at {len(broken)} of {len({one.station for one in results})}", "bad"
    elif not any(one.complete for one in results):
        verdict, kind = ("year incomplete" if yearly else "kept so far"), "unknown"
    else:
        verdict, kind = "kept", "good"
    times = "–" if yearly else f"{worst.exceedances:,} of {limit.allowed} allowed"
    above = f"{worst.hours_above:,} h" if worst.hours_above and not yearly else "–"
    return row(
        ("", AVERAGINGS[limit.averaging]),
        ("n", _bounds(limit)),
        ("", f'<span class="verdict {kind}">{verdict}</span>'),
        ("", escape(worst.station)),
        ("n", times),
        ("n", above),
        ("n", number(worst.peak)),
        first=_row_header(limit.name),
    )


def _episodes(facts: Facts) -> str:
    if not facts.episodes:
        return ""
    rows = [
        row(
            ("", escape(one.limit)),
            ("", f"{one.start:%Y-%m-%d %H:%M}"),
            ("n", f"{one.hours:,} h"),
            ("n", f"{number(one.peak)} {escape(one.unit)}"),
            first=_row_header(one.station),
        )
        for one in facts.episodes
    ]
    head = [("", _heading(facts.noun)), ("", "Limit"), ("", "From (UTC)")]
    head += [("n", "Without a break"), ("n", "Worst mean")]
    return f"<h3>Longest times beyond a limit</h3>{table(head, rows, key='episodes')}"


def _series(facts: Facts) -> str:
    drawn = [
        _figure(f"series-{_slug(quantity)}", charts.series_plot(facts, quantity), _with_unit(facts, quantity))
        for quantity in ordered(facts.days)
    ]
    if not drawn:
        return ""
    return (
        f"<p>Daily means: the line is the mean of all {escape(facts.nouns)}, the band reaches from the lowest to the "
        f'highest. Dashed: limit values for a day.</p><div class="plots">{"".join(drawn)}</div>'
    )


def _heat_maps(facts: Facts) -> str:
    drawn = [
        _figure(f"week-{_slug(quantity)}", charts.heat_map(facts, quantity), _with_unit(facts, quantity))
        for quantity in ordered(facts.hours)[:HEAT_MAPS]
    ]
    if not drawn:
        return ""
    words = f"Mean of each hour of the day ({escape(facts.timezone)}), by weekday, over all {escape(facts.nouns)}."
    return f'<p>{words}</p><div class="plots">{"".join(drawn)}</div>'


def _top(facts: Facts) -> str:
    head = [("n", "Rank"), ("n", "Value"), ("", _heading(facts.noun)), ("n", "Time")]
    tables = []
    for quantity in ordered(facts.highest):
        rows = [
            row(
                ("n", str(one.rank)),
                ("n", number(one.value, 4)),
                ("", escape(one.station)),
                ("n", f"{one.time:%Y-%m-%d %H:%M}"),
            )
            for one in facts.highest[quantity]
        ]
        tables.append(table(head, rows, key=f"top-{_slug(quantity)}", caption=_with_unit(facts, quantity)))
    return f'<div class="tops">{"".join(tables)}</div>' if tables else ""


def _delay(facts: Facts) -> str:
    if not facts.delays:
        return ""
    strokes = (("p50", "median"), ("p95", "95 %"), ("p99", "99 %"))
    keys = "".join(f'<span><i class="stroke {kind}"></i>{words}</span>' for kind, words in strokes)
    caption = f"Milliseconds from accepted to released, by {_width(facts.bucket_s)} (UTC)"
    return (
        f'<p class="legend">{keys}<span><i class="block"></i>transition</span></p>'
        f"{_figure('delay-over-time', charts.delay_plot(facts), caption)}{_transitions(facts)}"
    )


def _transitions(facts: Facts) -> str:
    groups = charts.transition_rows(facts.phases)
    if not groups:
        epoch = f"epoch {facts.epochs[0]}" if facts.epochs else "one epoch"
        return f'<p id="transitions">No transition: everything was released in {epoch}.</p>'
    rows = []
    for group in groups:
        name = f"{group[0].number}. {escape(group[0].label)}"
        lead = f'<th scope="rowgroup" rowspan="{len(group)}">{name}</th>'
        rows += [row(*_phase(one), first="" if place else lead) for place, one in enumerate(group)]
    head = [("", "Transition"), ("", "Phase"), ("", "From (UTC)"), ("n", "Publications")]
    head += [("n", "p50, ms"), ("n", "p95, ms"), ("n", "p99, ms"), ("n", "longest, ms")]
    return f"<h3>Before, during and after each transition</h3>{table(head, rows, key='transitions')}"


def _phase(one: Phase) -> list[Cell]:
    values = [("n", "–" if each is None else number(each)) for each in (one.p50, one.p95, one.p99, one.max)]
    return [("", one.phase), ("", f"{one.start:%H:%M:%S}"), ("n", f"{one.publications:,}"), *values]


def _width(seconds: int) -> str:
    named = {1: "second", 60: "minute", 3_600: "hour", 86_400: "day"}
    return named.get(seconds) or (f"{seconds} seconds" if seconds < 60 else f"{seconds // 60} minutes")


def _figure(key: str, picture: str, caption: str) -> str:
    return f'<figure id="{key}"><figcaption>{escape(caption)}</figcaption>{picture}</figure>'


def _slug(words: str) -> str:
    return "".join(each if each.isalnum() else "-" for each in words.lower())
