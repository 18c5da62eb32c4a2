"""What the text of an MQTT subscription asks for: topics, a filter on the content, a place in a shared group.

MQTT has no field for a filter on the content, and clients differ in what they let through. So there are three places:

    where/no2 > 40/air/#       in front, and echoed: delivered as where/no2 > 40/air/28. Home Assistant, Node-RED and
                               Telegraf match topics again on their side, and find this one. `/ + # %` inside the filter
                               are written %2F %2B %23 %25; one that is percent-encoded as a whole is understood too.
    air/28?no2 > 40            behind the topics, as EMQX has it; also its own `room=A&no2>40`
    $where: no2 > 40           a user property of SUBSCRIBE, from MQTT 5 on; it counts for all topic filters there

What one text asks for in several places must all hold. A subscription is known by its whole text: another filter makes
another subscription. One of the filters may have `then` and a rule behind it, and `$share/GROUP/` may stand before all.
"""

from __future__ import annotations

import re
from urllib.parse import unquote

import msgspec

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.context import names_in
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.text import filter_and_rule
from cluster.language.tree import Tree
from cluster.mqtt.packets import Properties
from cluster.mqtt.reasons import malformed
from cluster.mqtt.topics import SYSTEM_TOPICS, check_topic_filter, filter_of_topics, has_exact_filter

WHERE = "where"
"""The first level of a text that has a filter in its second one."""

SHARED = "$share/"
WHERE_PROPERTY = "$where"

_ENCODED = re.compile(r"%(2F|2B|23|25)", re.IGNORECASE)
_WHOLLY_ENCODED = re.compile(r"(?:[A-Za-z0-9\-_.!~*'()]|%[0-9A-Fa-f]{2})*")
_OPERATOR = re.compile("(>=|<=|>|<|=)")
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]{0,17})(\.[0-9]{1,30})?")


class TopicSubscription(msgspec.Struct, frozen=True):
    """A subscription of an MQTT client, read from its text.

    text: as the client wrote it; it is what UNSUBSCRIBE names.
    topic_filter: the topics alone. group: of a shared subscription, else "".
    echo: what stands before a publication's topic when it is delivered, "" for nothing.
    filter: for the matchers: topics and content. rule: what stands behind `then`, "" for none.
    """

    text: str
    topic_filter: str
    filter: Tree
    group: str = ""
    echo: str = ""
    rule: str = ""

    @property
    def ended_by(self) -> tuple[str, ...]:
        """The texts by which an UNSUBSCRIBE ends it. EMQX's clients leave out the filter behind a `?`."""
        return (self.text,) if self.echo or "?" not in self.text else (self.text, self.text.partition("?")[0])


def read_subscription(
    text: str,
    properties: Properties,
    *,
    where: str = WHERE,
    behind_topics: bool = True,
    limits: FilterLimits = DEFAULT_LIMITS,
) -> TopicSubscription:
    """Return what one topic filter of a SUBSCRIBE asks for.

    where: the first level that announces a filter, "" for none. behind_topics: whether a `?` does. Both can be changed
        where topics have them.
    Raises: ViolationError for a topic filter that breaks MQTT's rules: its connection ends. FilterError for a filter on
            the content that can't be read: this subscription is refused.
    """
    group, asked = _shared(text)
    conditions = []
    echo = ""
    if where and asked.startswith(where + "/"):
        written, _, rest = asked[len(where) + 1 :].partition("/")
        if not rest:
            raise FilterError(f"{where}/FILTER/TOPICS has no topics (a / inside the filter is written %2F)")
        conditions.append(_filter_and_rule(_decoded(written), limits))
        echo, asked = f"{where}/{written}/", rest
    if behind_topics and "?" in asked:
        asked, _, behind = asked.partition("?")
        if not asked:
            raise FilterError("a filter behind a ? needs topics before it; # are all")
        conditions.append(_behind_topics(behind, limits))
    check_topic_filter(asked)
    values = [value for name, value in properties.user_property if name == WHERE_PROPERTY]
    longest = 2 * limits.text_bytes  # twice, as the joined filter may fit the limit once spaces are dropped
    if len(values) > 1 and sum(map(len, values)) > longest:
        raise FilterError(f"all {WHERE_PROPERTY} together have more than {longest} characters", limit=longest)
    conditions += [_filter_and_rule(value, limits) for value in values]
    rules = [rule for _, rule in conditions if rule]
    _check_combination(asked, group, rules)
    joined = tree.all_of([filter_of_topics(asked), *(condition for condition, _ in conditions)])
    return TopicSubscription(text, asked, joined, group, echo, "".join(rules))


def _filter_and_rule(text: str, limits: FilterLimits) -> tuple[Tree, str]:
    """Return the filter and the text of its rule, which the connection point reads; "" without one."""
    condition, begin = filter_and_rule(text, limits)
    for name in names_in(text):
        reason = f"an MQTT client has no context to give ${name} a value: write the value, text in quotes"
        raise FilterError(reason, position=text.find(f"${name}"))
    rule = "" if begin is None else text[begin:].strip()
    if begin is not None and not rule:
        raise FilterError("a rule is missing behind 'then'", position=begin)
    return condition, rule


def _check_combination(topic_filter: str, group: str, rules: list[str]) -> None:
    """Refuse a subscription that would give wrong results. Raises FilterError."""
    if len(rules) > 1:
        raise FilterError("a subscription has one rule behind 'then', not several")
    if rules and group:
        raise FilterError("a shared subscription can't have a rule, as each member gets only some of the readings")
    if (rules or group) and topic_filter.startswith(SYSTEM_TOPICS):
        raise FilterError("a subscription to $SYS can't be shared or have a rule")
    if rules and not has_exact_filter(topic_filter):
        raise FilterError(
            f"a rule on {topic_filter} would also see other topics: write + for each level in place of #,"
            " or kittiwake/# for publications without a topic"
        )


def _shared(text: str) -> tuple[str, str]:
    """Return the group of a shared subscription and its topics [4.8.2-1, -2]; any other has the group ""."""
    if not text.startswith(SHARED):
        return "", text
    group, slash, asked = text[len(SHARED) :].partition("/")
    if not group or not slash or not asked or "+" in group or "#" in group:
        raise malformed("a shared subscription is $share/GROUP/TOPICS, its group without a wildcard")
    return group, asked


def _decoded(written: str) -> str:
    """Return the filter that a topic level holds."""
    if "%" not in written:
        return written
    if _WHOLLY_ENCODED.fullmatch(written):
        return unquote(written, errors="replace")
    if _ENCODED.sub("", written).count("%"):
        raise FilterError(
            "% inside a filter in a topic is written %25", position=_ENCODED.sub("---", written).index("%")
        )
    return _ENCODED.sub(lambda found: chr(int(found[1], 16)), written)


def _behind_topics(text: str, limits: FilterLimits) -> tuple[Tree, str]:
    """Return the filter behind a `?`: one of ours, or else one of EMQX."""
    try:
        return _filter_and_rule(text, limits)
    except FilterError as error:
        clauses = [_OPERATOR.split(clause) for clause in text.split("&")] if error.limit is None else []
        if not clauses or any(len(parts) != 3 or not parts[0].strip() or not parts[2].strip() for parts in clauses):
            raise
        conditions = [_emqx_condition(name.strip(), operator, value.strip()) for name, operator, value in clauses]
        return tree.all_of(conditions), ""


def _emqx_condition(name: str, operator: str, value: str) -> Tree:
    """Return a condition of EMQX. Its `=` compares text, as it knows no numbers; a payload has both."""
    found = _NUMBER.fullmatch(value)
    if found is None:
        if operator != "=":
            raise FilterError(f"{operator} needs a number behind it, not {value!r}")
        return tree.comparison(name, "==", value)
    number = float(value) if found[1] else int(value)
    return tree.member_of(name, (value, number)) if operator == "=" else tree.comparison(name, operator, number)
