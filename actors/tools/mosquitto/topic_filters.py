"""Converts granted and denied MQTT topic filters to a role's filter on the attribute `topic`.

The result never matches a topic that the rules refuse.

The `%` of `like` also matches slashes, so `+` translates exactly only if the topic's number of levels is known:

    a/+/b       topic like "a/%/b" and topic not like "%/%/%/%"

A grant that ends in `#` is therefore split into one conjunction per number of levels, as far as a `+` requires, and
one conjunction for all deeper topics. The last conjunction is inexact if a fixed level stands between `+` and `#`, as
in `a/+/b/#`. It then refuses topics with more than DEPTH levels in which `b` occurs at another level.

Levels are template text (see `cluster/users/template.py`). A placeholder stands for one unknown level.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from actors.tools.mosquitto.source import Line, Report
from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.patterns import escape_like
from cluster.language.printer import text_of
from cluster.language.tree import Comparison, Tree
from cluster.users import template
from cluster.users.template import CLIENT, USER

DEPTH: Final = 8
"""ACL rules are converted exactly for topics with up to this many levels.

Some deeper topics that a rule allows may be refused. If the filter would be too large, a depth of 0 is used instead.
"""
TOPIC: Final = "topic"

Levels = tuple[str, ...]


class Grant(NamedTuple):
    line: Line
    levels: Levels  # the allowed topic filter, split at its slashes
    denied: tuple[Levels, ...]  # the denied topic filters that override it


def role_filter(grants: Sequence[Grant], conjunctions: int, report: Report) -> str:
    """Convert the topics that an ACL allows to the text of a Kittiwake filter.

    The filter has at most `conjunctions` conjunctions, one per line. Each ACL line that cannot be converted in full is
    added to `report`.
    """
    depth, count = DEPTH, len(grants)
    text = _text(grants, depth, conjunctions)
    if text is None:  # too large: give up exactness, and then the last grants
        depth, count, too_many = 0, 0, len(grants) + 1
        while too_many - count > 1:  # binary search for the number of grants that fit
            middle = (count + too_many) // 2
            count, too_many = (count, middle) if _text(grants[:middle], 0, conjunctions) is None else (middle, too_many)
        text = _text(grants[:count], 0, conjunctions)
    for grant in grants[:count]:
        if _is_inexact(grant):
            which = f"topics with more than {depth} levels" if depth else "topics"
            reason = "a rule has a fixed level between + and #"
            report.add("changed", grant.line, f"some {which} that this line allows may be refused, because {reason}")
    for grant in grants[count:]:
        report.add("not converted", grant.line, "a role's filter has no space for this line; combine topics with #")
    return text or template.NONE


def _text(grants: Sequence[Grant], depth: int, conjunctions: int) -> str | None:
    """Return the filter's text, or None if the filter exceeds a limit."""
    exact: list[tree.Scalar] = []  # whole topics, which share one `in` list and so one conjunction
    others: list[Tree] = []
    for one in dict.fromkeys(one for grant in grants for one in _conjunctions(grant, depth)):
        if isinstance(one, Comparison) and one.operator == "==" and CLIENT not in str(one.value):
            exact.append(one.value)
        else:
            others.append(one)
    if exact:
        others.insert(0, tree.member_of(TOPIC, exact) if len(exact) > 1 else tree.comparison(TOPIC, "==", exact[0]))
    text = "\nor ".join(map(text_of, others)) or template.NONE
    try:
        template.check(text, conjunctions)
    except FilterError as error:
        return template.NONE if error.limit is None else None
    return text


def _conjunctions(grant: Grant, exact_depth: int) -> Iterator[Tree]:
    levels, denied = grant.levels, _relevant(grant)
    if any(_covers(one, levels) for one in denied):
        return
    common: list[Tree] = []
    if levels[0] in ("+", "#"):  # in MQTT, a leading wildcard does not match topics that begin with $
        common.append(tree.Not(tree.string_match(TOPIC, "starts_with", "$")))
    if not _has_client(levels) and any(_has_client(one) for one in grant.denied):
        # A client id with a slash would shift the levels of the denied topic. This test fails only for such ids.
        common.append(tree.comparison(TOPIC, "!=", f"#{CLIENT}"))
    if levels[-1] != "#":
        alternatives = [_exactly(levels, denied)]
    else:
        # Up to `depth`, each number of levels gets its own conjunction. `a/#` also matches `a`.
        lengths = [len(_fixed_part(one)) for one in (levels, *(one for one in denied if _needs_level_count(one)))]
        depth = max(*lengths, exact_depth if _is_inexact(grant) else 0)
        alternatives = [_exactly(_padded(levels, count), denied) for count in range(max(len(levels) - 1, 1), depth + 1)]
        alternatives.append(list(_deeper(levels, denied, depth)))
    yield from (tree.all_of([*_with_one_list(parts), *common]) for parts in alternatives if parts is not None)


def _with_one_list(parts: list[Tree]) -> list[Tree]:
    """Merge several `!=` predicates into one `not in`, because normalising them separately takes quadratic time."""
    unequal = {one: one.value for one in parts if isinstance(one, Comparison) and one.operator == "!="}
    if len(unequal) < 2:
        return parts
    return [*(one for one in parts if one not in unequal), tree.Not(tree.member_of(TOPIC, list(unequal.values())))]


def _exactly(levels: Levels, denied: Sequence[Levels]) -> list[Tree] | None:
    """Convert an allowed topic filter without `#` to predicates that also exclude the denied topics.

    Returns None if all of its topics are denied.
    """
    parts = [_like(levels), tree.Not(_like(("+",) * (len(levels) + 1)))] if "+" in levels else [_equal(levels, "==")]
    for denial in denied:
        if _covers(denial, levels):
            return None
        if _overlap(denial, levels):
            padded = _padded(denial, len(levels))
            parts.append(tree.Not(_like(padded)) if "+" in padded else _equal(padded, "!="))
    return parts


def _deeper(levels: Levels, denied: Sequence[Levels], depth: int) -> Iterator[Tree]:
    """Convert an allowed topic filter that ends in `#` to predicates for topics deeper than `depth` levels."""
    if depth:
        yield _at_least(_padded(levels, depth + 1))
    for index, level in enumerate(levels[:-2]):
        if level == "+" and levels[index + 1] != "+":  # exclude topics in which this `%` could span several levels
            yield tree.Not(_like((*levels[:index], "+", *levels[index:-1], "+")))
    for denial in denied:
        fixed = _fixed_part(denial)
        if len(fixed) > depth:
            yield tree.Not(_like(fixed)) if "+" in fixed else _equal(fixed, "!=")
        if denial[-1] == "#":
            yield tree.Not(_at_least((*fixed, "+")))


def _equal(levels: Levels, operator: str) -> Tree:
    return tree.comparison(TOPIC, operator, "/".join(levels))


def _like(levels: Levels) -> Tree:
    return tree.string_match(TOPIC, "like", "/".join("%" if level == "+" else escape_like(level) for level in levels))


def _at_least(levels: Levels) -> Tree:
    """Return a predicate that matches topics beginning with these levels. The last level must be `+`."""
    if "+" in levels[:-1]:
        return _like(levels)
    return tree.string_match(TOPIC, "starts_with", "/".join((*levels[:-1], "")))


def _fixed_part(levels: Levels) -> Levels:
    return levels[:-1] if levels[-1] == "#" else levels


def _padded(levels: Levels, count: int) -> Levels:
    """Expand a trailing `#` to `+` wildcards, so that the topic filter has `count` levels."""
    fixed = _fixed_part(levels)
    return fixed + ("+",) * (count - len(fixed))


def _has_client(levels: Levels) -> bool:
    return any(CLIENT in level for level in levels)


def _has_inner_plus(levels: Levels) -> bool:
    """Return whether a topic filter ends in `#` and has a literal level after a `+`, as in `a/+/b/#`."""
    return levels[-1] == "#" and "+" in levels and any(level != "+" for level in levels[levels.index("+") : -1])


def _needs_level_count(levels: Levels) -> bool:
    return "+" in levels and (levels[-1] != "#" or _has_inner_plus(levels))


def _relevant(grant: Grant) -> list[Levels]:
    return [one for one in grant.denied if _overlap(one, grant.levels)]


def _is_inexact(grant: Grant) -> bool:
    return grant.levels[-1] == "#" and any(map(_has_inner_plus, (grant.levels, *_relevant(grant))))


def _overlap(one: Levels, other: Levels) -> bool:
    """Return whether two topic filters can match the same topic.

    A level with a placeholder for the user name or client id is assumed to match any level.
    """
    if any(a[0] in ("+", "#") and b[0].startswith("$") for a, b in ((one, other), (other, one))):
        return False
    if any(a[-1] != "#" and len(a) < len(_fixed_part(b)) for a, b in ((one, other), (other, one))):
        return False
    return all(
        a == b or any(level == "+" or USER in level or CLIENT in level for level in (a, b))
        for a, b in zip(_fixed_part(one), _fixed_part(other), strict=False)
    )


def _covers(denied: Levels, levels: Levels) -> bool:
    """Return whether the topic filter `denied` matches every topic that the topic filter `levels` matches.

    This must hold for every user name and client id that can replace a placeholder.
    """
    outer, inner = _fixed_part(denied), _fixed_part(levels)
    fits = len(outer) <= len(inner) if denied[-1] == "#" else len(outer) == len(levels) == len(inner)
    return fits and all(a in ("+", b) for a, b in zip(outer, inner, strict=False))
