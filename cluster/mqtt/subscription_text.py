"""Parses the text of an MQTT subscription into a topic filter, a content filter, a rule and a shared group.

MQTT has no field for a content filter, and client libraries differ in what they allow. So there are three syntaxes:

    where/no2 > 40/air/#    A prefix, which is echoed in delivered topics: where/no2 > 40/air/28. This suits Home
                            Assistant, Node-RED and Telegraf, which match topics again on their side. Inside the
                            filter, `/ + # %` are written %2F %2B %23 %25. A fully percent-encoded filter also works.
    air/28?no2 > 40         A suffix, as in EMQX. EMQX's own form `room=A&no2>40` is accepted too.
    $where: no2 > 40        An MQTT 5 user property, which applies to all topic filters in the SUBSCRIBE.

A `?` is also an ordinary character in topics, as in `Door open?` and `shop/item?id=5`. By default, a subscription with
a suffix therefore has both meanings: it also matches the *literal* topic filter, in which the `?` is part of a topic.
Text after a `?` that does not parse has only that meaning, unless it is clearly a mistyped filter.

If several are used, all must match. One of the filters may end with `then` and a rule, and the text may start with
`$share/GROUP/`. The whole text identifies the subscription, so a different filter creates a different subscription.
"""

import re
from collections.abc import Iterable
from typing import Literal
from urllib.parse import unquote

import msgspec

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.context import names_in
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.patterns import topic_pattern_fault
from cluster.language.replay_clauses import Past, split_past
from cluster.language.text import filter_and_rule
from cluster.language.tree import Tree
from cluster.mqtt.packets import Properties
from cluster.mqtt.reasons import malformed
from cluster.mqtt.topics import (
    CLIENT_TOPICS,
    OWN_TOPIC,
    SYSTEM_TOPICS,
    WANTED_TOPICS,
    check_topic_filter,
    filter_of_topics,
    has_exact_filter,
    is_topic,
    topic_matches,
)
from cluster.wire.results import CLIENT_EVENTS, NAME_ATTRIBUTE, SCOPE_ATTRIBUTE

WHERE = "where"
"""The default keyword that starts a topic filter with a content filter, as in `where/FILTER/TOPICS`."""

SHARED = "$share/"
WHERE_PROPERTY = "$where"

LITERAL_SHARE = 4
"""A filter has a literal meaning too only if its text fits this many times into `filters.text_bytes`."""

_ONE_TOPIC = re.compile(r"[^$?+#]+")
"""Matches the usual subscription: a topic that needs no parsing, unless it has a special first level."""
_ENCODED = re.compile(r"%(2F|2B|23|25)", re.IGNORECASE)
_WHOLLY_ENCODED = re.compile(r"(?:[A-Za-z0-9\-_.!~*'()]|%[0-9A-Fa-f]{2})*")
_OPERATOR = re.compile("(>=|<=|>|<|=)")
_SUFFIX = re.compile(r"\?(?![/?]|\Z)")
"""Finds a `?` in a topic filter that may start a content filter.

A `?` does not qualify if it ends a topic level or is followed by another `?`.
"""
_LIKE_A_FILTER = re.compile(r"[<>=]|\bthen\b|\bsince\s+\d|\$\w|\w\(")
"""Signs of a filter: a comparison, a rule, a context variable or a function call."""
_UNLIKE_A_QUERY = re.compile(r"[<>]|\s!?=|=\s|\s(?:and|or|then|since)\b")
"""Signs that such a text is not the query of a URL, which many topics imitate."""
_LIKE_AN_EXPRESSION = re.compile(r"[+*]| [-/] |\b(?:abs|lower|any|all)\(")
_REST_OF_A_DIVISION = re.compile(r" |[^/?]*(?:[<>]|[ =!]=)")
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]{0,17})(\.[0-9]{1,30})?")


class TopicSubscription(msgspec.Struct, frozen=True):
    """The parsed text of an MQTT subscription."""

    text: str
    """The text as the client wrote it."""
    topic_filter: str
    filter: Tree
    """The topic filter and the content filters, combined for the matchers."""
    group: str = ""
    """The group name of an MQTT shared subscription (`$share/GROUP/`), or ""."""
    echo: str = ""
    """The subscription's `where/FILTER/` prefix, which is repeated in the topics of delivered messages, or ""."""
    rule: str = ""
    """The subscription's stateful rule (the text after `then`), or ""."""
    warning: str = ""
    """A warning that the text after a `?` may not mean what the client intended, or ""."""
    past: Past | None = None
    """The subscription's `since` or `warm` clause."""
    literal: str = ""
    """The topic filter with its `?FILTER` suffix, if the subscription also matches that as it is written, or ""."""
    where: tuple[str, ...] = ()
    """The values of the SUBSCRIBE's `$where` properties."""

    def has_topic(self, topic: str) -> bool:
        """Return whether the subscription selects a topic. Its compiled `filter` can match a few more topics."""
        if topic == self.topic_filter or topic_matches(self.topic_filter, topic):
            return True
        return bool(self.literal) and topic_matches(self.literal, topic)

    @property
    def takes_retained(self) -> bool:
        """Whether a new subscription receives the retained messages. With `since`, they would be duplicates."""
        return not self.group and self.past is None and not self.is_flag

    @property
    def is_flag(self) -> bool:
        """Whether this subscribes to a wanted flag (`wanted.py`)."""
        return self.topic_filter.startswith(WANTED_TOPICS)

    @property
    def without_suffix(self) -> str:
        """The text without its `?FILTER` suffix, or "" if it has no suffix or has a `where/FILTER/` prefix."""
        plain = f"{SHARED}{self.group}/{self.topic_filter}" if self.group else self.topic_filter
        return "" if self.echo or plain == self.text else plain


class _Suffix(msgspec.Struct, frozen=True):
    """What the `?` of a topic filter means. The fields other than `condition` are those of `TopicSubscription`."""

    topic_filter: str
    condition: tuple[Tree, str, Past | None] | None = None  # as from `_filter_and_rule`; None without a filter
    warning: str = ""
    literal: str = ""


def read_subscription(
    text: str,
    properties: Properties,
    *,
    where: str = WHERE,
    behind_topics: bool | Literal["both"] = True,
    limits: FilterLimits = DEFAULT_LIMITS,
) -> TopicSubscription:
    """Parse one topic filter of a SUBSCRIBE.

    Args:
        where: The first topic level that introduces a content filter; "" disables that syntax.
        behind_topics: Whether `?` introduces a content filter. With "both", it is also part of the topic.

    Raises:
        ViolationError: The topic filter is malformed, which closes the connection.
        FilterError: The content filter is invalid, which refuses only this subscription.
    """
    if _ONE_TOPIC.fullmatch(text) and not properties.user_property and not text.startswith((f"{where}/", OWN_TOPIC)):
        return TopicSubscription(text, text, tree.Comparison("topic", "==", text))
    group, asked = _shared(text)
    conditions = []
    echo = ""
    if where and asked.startswith(where + "/"):
        written, _, rest = asked[len(where) + 1 :].partition("/")
        if not rest:
            raise FilterError(f"{where}/FILTER/TOPICS has no topics (a / inside the filter is written %2F)")
        conditions.append(_before_topics(written, rest, limits))
        # The prefix is echoed as the client wrote it, not decoded, so that the client's own topic matching accepts it.
        echo, asked = f"{where}/{written}/", rest
    suffix = _read_suffix(asked, limits, has_both=behind_topics == "both") if behind_topics else _Suffix(asked)
    asked = suffix.topic_filter
    check_topic_filter(asked)
    # Each property is parsed within its own limits, so their total is bounded before any of them is parsed.
    values = [value for name, value in properties.user_property if name == WHERE_PROPERTY]
    longest = 2 * limits.text_bytes  # doubled, as the combined filter may fit once spaces are removed
    if len(values) > 1 and sum(map(len, values)) > longest:
        raise FilterError(f"all {WHERE_PROPERTY} together have more than {longest} characters", limit=longest)
    conditions += [_filter_and_rule(value, limits) for value in values]
    behind = [] if suffix.condition is None else [suffix.condition]
    rules = [rule for _, rule, _ in conditions + behind if rule]
    pasts = [past for _, _, past in conditions + behind if past is not None]
    if len(pasts) > 1 or (pasts and asked.startswith(SYSTEM_TOPICS)):
        raise FilterError("a subscription has one 'since' or 'warm', and none for $SYS")
    _check_combination(asked, group, rules)
    has_filter = bool(conditions or behind)
    if asked.startswith(WANTED_TOPICS) and (group or has_filter or not is_topic(asked.removeprefix(WANTED_TOPICS))):
        raise FilterError(f"{WANTED_TOPICS} must be followed by one topic, without wildcards, a filter or a group")
    # A rule sees its input before the topic is checked, so it takes the literal topics only if their filter is exact.
    literal = suffix.literal if suffix.literal and (not rules or has_exact_filter(suffix.literal)) else ""
    common = [condition for condition, _, _ in conditions]
    topics, selected = filter_of_topics(asked), [condition for condition, _, _ in behind]
    if literal:
        topics, selected = tree.any_of([tree.all_of([topics, *selected]), filter_of_topics(literal)]), []
    joined = tree.all_of([topics, *common, *selected])
    if asked.startswith(CLIENT_TOPICS):  # a condition's results reach only the filters that name it
        named = tree.comparison(NAME_ATTRIBUTE, "==", CLIENT_EVENTS)
        joined = tree.all_of([joined, named, tree.kind_test(SCOPE_ATTRIBUTE, "string")])
    past = pasts[0] if pasts else None
    rule = "".join(rules)
    return TopicSubscription(text, asked, joined, group, echo, rule, suffix.warning, past, literal, tuple(values))


def written_text(text: str, where: Iterable[str]) -> str:
    """Return how operators are shown a subscription: its text, followed by the values of its `$where` properties."""
    return text + "".join(f" ({WHERE_PROPERTY}: {value})" for value in where)


def _read_suffix(asked: str, limits: FilterLimits, *, has_both: bool) -> _Suffix:
    """Split a `?FILTER` suffix off a topic filter. With `has_both`, the `?` may also be part of a topic."""
    is_topic_filter = not topic_pattern_fault(asked)
    if (question_mark := _SUFFIX.search(asked)) is None:
        # For example `air/#?`. A malformed topic filter closes the connection, whereas this refuses one subscription.
        if "?" in asked and not is_topic_filter:
            raise FilterError("a filter is missing after the ?")
        return _Suffix(asked)
    # The broker's own topics have no `?`, except that a wanted flag repeats a device's topic.
    may_be_literal = has_both and is_topic_filter and not asked.startswith((SYSTEM_TOPICS, CLIENT_TOPICS))
    topics, text = asked[: question_mark.start()], asked[question_mark.end() :]
    if may_be_literal and (not topics or asked.startswith(WANTED_TOPICS)):
        return _Suffix(asked)
    try:
        condition, warning = _behind_topics(text, limits)
    except FilterError as error:
        # Granting a mistyped filter as a topic would make its subscriber miss every message.
        is_mistyped = _LIKE_A_FILTER.search(text) and (not may_be_literal or _UNLIKE_A_QUERY.search(text))
        if error.limit is not None or is_mistyped or not is_topic_filter:
            raise
        return _Suffix(asked, warning=f"treated as a plain topic, because the text after ? is not a filter: {error}")
    if not topics:
        raise FilterError("a filter behind a ? needs topics before it; # are all")
    _, rule, _ = condition
    if may_be_literal and not rule and LITERAL_SHARE * len(asked.encode()) > limits.text_bytes:
        return _Suffix(topics, condition, warning or "treated only as a filter, because it is too long for a topic too")
    return _Suffix(topics, condition, warning, asked if may_be_literal and not rule else "")


def _filter_and_rule(text: str, limits: FilterLimits, *, is_plain: bool = False) -> tuple[Tree, str, Past | None]:
    """Return the parsed filter, the unparsed text of its rule ("" if there is none), and its `since` clause."""
    text, past = split_past(text)
    condition, begin = filter_and_rule(text, limits, is_plain=is_plain)
    for name in names_in(text):
        reason = f"an MQTT client has no context to give ${name} a value: write the value, text in quotes"
        raise FilterError(reason, position=text.find(f"${name}"))
    rule = "" if begin is None else text[begin:].strip()
    if begin is not None and not rule:
        raise FilterError("a rule is missing behind 'then'", position=begin)
    return condition, rule, past


def _check_combination(topic_filter: str, group: str, rules: list[str]) -> None:
    """Raise FilterError for a combination of rule, group and topic filter that would give wrong results."""
    if len(rules) > 1:
        raise FilterError("a subscription has one rule behind 'then', not several")
    if rules and group:
        raise FilterError("a shared subscription can't have a rule, as each member gets only some of the readings")
    if (rules or group) and topic_filter.startswith(SYSTEM_TOPICS):
        raise FilterError("a subscription to $SYS can't be shared or have a rule")
    if rules and not rules[0].lower().startswith("lifetime") and not has_exact_filter(topic_filter):
        raise FilterError(
            f"a rule on {topic_filter} would also see other topics: write + for each level in place of #,"
            " or kittiwake/# for publications without a topic"
        )


def _shared(text: str) -> tuple[str, str]:
    """Split off a `$share/GROUP/` prefix [4.8.2-1, -2]. Return the group, or "" if there is none, and the rest."""
    if not text.startswith(SHARED):
        return "", text
    group, slash, asked = text[len(SHARED) :].partition("/")
    if not group or not slash or not asked or "+" in group or "#" in group:
        raise malformed("a shared subscription is $share/GROUP/TOPICS, its group without a wildcard")
    return group, asked


def _decoded(written: str) -> str:
    """Decode the percent escapes in a filter that is written as a topic level."""
    if "%" not in written:
        return written
    if _WHOLLY_ENCODED.fullmatch(written):
        return unquote(written, errors="replace")
    if _ENCODED.sub("", written).count("%"):
        raise FilterError(
            "% inside a filter in a topic is written %25", position=_ENCODED.sub("---", written).index("%")
        )
    return _ENCODED.sub(lambda found: chr(int(found[1], 16)), written)


def _before_topics(written: str, topics: str, limits: FilterLimits) -> tuple[Tree, str, Past | None]:
    """Parse the filter of `where/FILTER/TOPICS`, and refuse arithmetic whose `+` or `/` is not encoded."""
    text = _decoded(written)
    try:
        return _filter_and_rule(text, limits, is_plain=True)
    except FilterError:
        # Delivered topics repeat the filter, and clients reject a topic with a wildcard.
        if "+" in written:
            _filter_and_rule(text, limits)
            raise FilterError("+ inside a filter in a topic is written %2B", position=written.index("+")) from None
        if _REST_OF_A_DIVISION.match(topics):
            raise FilterError("/ inside a filter in a topic is written %2F", position=len(written)) from None
    return _filter_and_rule(text, limits)


def _behind_topics(text: str, limits: FilterLimits) -> tuple[tuple[Tree, str, Past | None], str]:
    """Parse the filter after a `?`, and return it with a warning or "".

    EMQX's syntax takes precedence over expressions, because `battery-level>5` names one attribute there.
    """
    try:
        return _filter_and_rule(text, limits, is_plain=True), ""
    except FilterError as error:
        if error.limit is not None or not _LIKE_A_FILTER.search(text):
            raise
    clauses = [[part.strip() for part in _OPERATOR.split(clause)] for clause in text.split("&")]
    # A well-formed clause is [name, operator, value].
    if split_past(text)[1] is not None or not all(len(parts) == 3 and all(parts) for parts in clauses):
        return _filter_and_rule(text, limits), ""
    try:
        condition = tree.all_of([_emqx_condition(*parts) for parts in clauses])
    except FilterError:
        if len(clauses) > 1:
            raise
        return _filter_and_rule(text, limits), ""
    warning = ""
    if _LIKE_AN_EXPRESSION.search(name := clauses[0][0]):
        warning = f"{name!r:.60} is read as one name; to compute it, put the filter in parentheses and use == for ="
    return (condition, "", None), warning


def _emqx_condition(name: str, operator: str, value: str) -> Tree:
    """Convert one EMQX clause to a filter. EMQX's `=` compares text, so it matches both the string and the number."""
    found = _NUMBER.fullmatch(value)
    if found is None:
        if operator != "=":
            raise FilterError(f"{operator} needs a number behind it, not {value!r}")
        return tree.comparison(name, "==", value)
    number = float(value) if found[1] else int(value)
    return tree.member_of(name, (value, number)) if operator == "=" else tree.comparison(name, operator, number)
