"""`ParsedRule`, the parsed form of a rule. In a subscription's text, the rule follows the filter and the word `then`.

    rule   = "when" condition | "silent" time | "top" number "by" value ("asc" | "desc") | "at_most" number
           | "every" span | "only" condition | "show" aggregate ["as" name] { "," aggregate ["as" name] }
    option = "per" key | "within" span | "until" condition | "lasting" time | "ended_for" time | "silent" time
           | "expect" "(" value { "," value } ")" | "expect" "box" "(" south "," west "," north "," east ")"
           | "distinct" name | "latest" name | "urgent" condition | "every" span | "timezone" string
           | "ordered" | "at" name | "late" time | "shared" | "lifetime" time ["opened_us" number]
    span   = time | number ( "readings" | "months" | "years" )
    time   = number [ "ms" | "s" | "m" | "h" | "d" | "w" ]    the default unit is seconds

`lifetime` belongs to the subscription, and may also stand alone after `then`. The broker adds `opened_us`, the start of
the lifetime, when it stores a durable subscription.

`parser.py` builds a ParsedRule from text, and `keywords.py` from Python keyword arguments.
"""

from itertools import islice

import msgspec

from cluster.errors import FilterError
from cluster.language.expression import AllOf, Compared, ConditionNode, Placed, PresentValue, ValueNode, walk
from cluster.language.printer import expression_text, literal_text, name_text
from cluster.language.tree import Scalar, attributes_of
from cluster.rules import expression
from cluster.rules.expression import ZONE, Aggregate, InZone
from cluster.rules.keys import DeviceKey, GridCell, Key, Per, key_of_values
from cluster.rules.spans import Months, ReadingCount, Span, fits_local_clock, length_of, span_text

RULES = ("when", "silent", "top", "at_most", "every", "only", "show")
OPTIONS = {
    "when": ("until", "lasting", "ended_for", "silent", "expect", "per"),
    "silent": ("expect", "per"),
    "top": ("by", "within", "distinct", "latest", "per"),
    "at_most": ("within", "timezone", "per"),
    "every": ("timezone", "latest", "urgent"),
    "only": ("per",),
    "show": ("within", "every", "timezone", "per"),
    "lifetime": (),
}
"""The options of each rule, in the order in which canonical text lists them."""
COMMON_OPTIONS = ("ordered", "at", "late", "shared", "lifetime")
NEEDED = {"when": ("per",), "silent": ("per",), "top": ("by", "within"), "at_most": ("within",)}
MAX_TOP = 1000
MAX_AT_MOST = 1_000_000
MAX_EXPECTED = 10_000
MAX_SHOWN = 16
MAX_PANES = 10_000
"""Maximum number of reporting periods (`every`) in the window (`within`) of an aggregating `show` rule."""


class Shown(msgspec.Struct, frozen=True):
    """One output of a `show` rule: an aggregate and its attribute name in the report."""

    aggregate: Aggregate
    name: str


class ExpectedKeys(msgspec.Struct, frozen=True):
    """An `expect` list: keys that are reported as silent even if they have never sent a reading."""

    values: tuple[Scalar, ...]


class ExpectedBox(msgspec.Struct, frozen=True):
    """An `expect box(...)` clause: every grid cell that intersects the box is an expected key."""

    south: float
    west: float
    north: float
    east: float


class ParsedRule(msgspec.Struct, frozen=True, kw_only=True):
    """A rule with its options, as `parse_rule` and `query_of` create and validate it. Durations are in microseconds."""

    rule: str
    """The rule type, one of RULES, or "lifetime" if there is no rule. The field with that name holds its argument."""
    when: ConditionNode | None = None
    until: ConditionNode | None = None
    lasting: int | None = None
    ended_for: int | None = None
    silent: int | None = None
    expect: ExpectedKeys | ExpectedBox | None = None
    top: int | None = None
    by: ValueNode | None = None
    descending: bool = False
    distinct: str | None = None
    at_most: int | None = None
    every: Span | None = None
    latest: str | None = None
    urgent: ConditionNode | None = None
    only: ConditionNode | None = None
    show: tuple[Shown, ...] | None = None
    within: Span | None = None
    timezone: str | None = None
    per: Per | None = None
    ordered: bool = False
    at: str | None = None
    late: int | None = None
    shared: bool = False
    lifetime: int | None = None
    opened_us: int | None = None

    @property
    def text(self) -> str:
        """The rule's canonical text, without the leading `then`."""
        names = dict.fromkeys((self.rule, *OPTIONS[self.rule], *COMMON_OPTIONS))
        return " ".join(filter(None, (_option_text(self, name) for name in names)))

    @property
    def waits_for_gateways(self) -> bool:
        """Whether the rule is a report whose periods stay open for backlogs (`gateways.py`)."""
        return self.late is not None and self.at is None

    @property
    def zone_test(self) -> InZone | None:
        """The rule's `in_zone`, which must hold for `when` to hold."""
        for test in self.when.operands if isinstance(self.when, AllOf) else (self.when,):
            if isinstance(test, Compared) and isinstance(test.left, InZone):
                return test.left
        return None

    @property
    def expressions(self) -> list[ConditionNode | ValueNode]:
        aggregates = [shown.aggregate for shown in self.show or ()]
        nodes = (self.when, self.until, self.only, self.urgent, self.by, *aggregates)
        return [node for node in nodes if node is not None]

    def __str__(self) -> str:
        return self.text

    def expected_keys(self) -> list[Key]:
        """Return the encoded keys that the `expect` option says to watch for silence before their first reading."""
        if isinstance(self.expect, ExpectedKeys):
            return [key_of_values((value,)) for value in self.expect.values]
        if isinstance(self.expect, ExpectedBox):
            assert self.per is not None
            cell = self.per.parts[0]
            assert isinstance(cell, GridCell), "a box is of cells"
            box = self.expect
            cells = cell.cells(box.south, box.west, box.north, box.east)
            return [key_of_values(one) for one in islice(cells, MAX_EXPECTED + 1)]
        return []


def checked(parsed: ParsedRule) -> ParsedRule:
    """Validate the combination of options and return the rule. Raises FilterError."""
    rule = parsed.rule
    if rule == "lifetime" and parsed != ParsedRule(rule=rule, lifetime=parsed.lifetime, opened_us=parsed.opened_us):
        raise FilterError(f"only 'lifetime' can be used without a rule: one of {', '.join(RULES)}")
    allowed = (rule, *OPTIONS[rule], *COMMON_OPTIONS, "descending", "opened_us")
    for name in parsed.__struct_fields__[1:]:
        if getattr(parsed, name) not in (None, False) and name not in allowed:
            options = ", ".join(OPTIONS[rule])
            raise FilterError(f"{rule!r} takes no {name!r}; its options are {options}")
    for name in NEEDED.get(rule, ()):
        if getattr(parsed, name) is None:
            raise FilterError(_missing(rule, name))
    if rule == "only" and parsed.per is None and expression.is_stateful(parsed.only):
        raise FilterError(_missing("only' with last, told or an aggregate", "per"))
    if parsed.by is not None and expression.is_stateful(parsed.by):
        raise FilterError("'by' ranks a reading by itself, so it cannot use last, told, how_many or aggregates")
    if parsed.distinct is not None and parsed.latest is not None:
        raise FilterError("'distinct' ranks the best reading of each value and 'latest' the newest: choose one")
    _check_spans(parsed)
    if zone_tests := sum(isinstance(node, InZone) for node in walk(*parsed.expressions)):
        _check_zones(parsed, zone_tests)
    if parsed.expect is not None:
        _check_expected(parsed)
    if parsed.show is not None:
        _check_shown(parsed)
    if parsed.late is not None and parsed.at is None:
        if rule != "show" or not isinstance(parsed.every, int | Months) or parsed.ordered:
            raise FilterError("'late' needs 'at', except in a 'show' rule with a time for 'every' and no 'ordered'")
        if isinstance(parsed.every, int) and parsed.late > MAX_PANES * parsed.every:
            raise FilterError(f"without 'at', 'late' may be {MAX_PANES} times 'every' at most", limit=MAX_PANES)
    return parsed


def _missing(rule: str, option: str) -> str:
    if option == "per":
        return f"'{rule}' needs 'per': a grouping key (per station), or 'per all' for a single state"
    return f"{rule!r} needs {option!r}"


def _check_spans(parsed: ParsedRule) -> None:
    period = parsed.within if parsed.rule == "at_most" else parsed.every
    if isinstance(period, ReadingCount) and parsed.rule != "show":
        raise FilterError(f"the period of {parsed.rule!r} is a time; only 'top', 'show' and functions count readings")
    if isinstance(parsed.within, Months) and period is None:
        raise FilterError("a sliding window needs a fixed length, such as 30d, not months")
    if parsed.timezone is None:
        return
    if period is None or isinstance(period, ReadingCount):
        raise FilterError("'timezone' sets where periods start, so it needs 'every' with a time")
    if not fits_local_clock(period):
        raise FilterError("with 'timezone', a period must divide an hour, be hours that divide a day, or be whole days")


def _check_zones(parsed: ParsedRule, tests: int) -> None:
    if tests > 1 or parsed.zone_test is None:
        raise FilterError(
            "in_zone can stand once in 'when', alone or joined by 'and'; a device that leaves a zone gives 'left'"
        )
    if parsed.until is not None or parsed.silent is not None or expression.is_stateful(parsed.when):
        raise FilterError(
            "a rule with in_zone takes 'lasting' and 'ended_for', "
            "but no 'until', 'silent' or functions of earlier readings"
        )
    for node in walk(parsed.when):
        names = attributes_of(node.predicate) if isinstance(node, Placed) else ()
        if any(one.partition(".")[0] == ZONE for one in ([node.name] if isinstance(node, PresentValue) else names)):
            raise FilterError(
                f"{ZONE!r} and its properties exist only in the results: test them in a subscription or a chain"
            )
    for name in parsed.per.attributes if parsed.per else ():
        if name.partition(".")[0] == ZONE:
            raise FilterError(f"with in_zone, 'per' names only the device; the rule adds {ZONE!r} to each result's key")


def _check_expected(parsed: ParsedRule) -> None:
    parts = () if parsed.per is None else parsed.per.parts
    if parsed.silent is None:
        raise FilterError("'expect' lists the keys to watch for silence, so it needs 'silent'")
    if isinstance(parsed.expect, ExpectedBox):
        if len(parts) != 1 or not isinstance(parts[0], GridCell):
            raise FilterError("'expect box(...)' needs 'per cell(...)'")
        if len(parsed.expected_keys()) > MAX_EXPECTED:
            raise FilterError(f"the box has more than {MAX_EXPECTED} cells", limit=MAX_EXPECTED)
    elif len(parts) != 1 or isinstance(parts[0], GridCell | DeviceKey):
        raise FilterError("'expect' with values needs 'per' with one attribute or publisher()")


def _check_shown(parsed: ParsedRule) -> None:
    assert parsed.show is not None
    names = [shown.name for shown in parsed.show]
    duplicate = next((name for name in names if names.count(name) > 1), None)
    if duplicate is not None:
        raise FilterError(f"'show' has two values named {duplicate!r}: name one with 'as'")
    if parsed.every is not None and parsed.within is not None:
        periods, rest = divmod(length_of(parsed.within), length_of(parsed.every))
        if rest or type(parsed.within) is not type(parsed.every):
            raise FilterError("'within' must be a multiple of 'every'")
        if periods > MAX_PANES:
            raise FilterError(f"'within' may be {MAX_PANES} times 'every' at most", limit=MAX_PANES)


def shown_name(aggregate: Aggregate) -> str:
    """Return the default attribute name of a `show` aggregate that has no `as`, such as `no2_mean` or `count`."""
    if aggregate.operand is None:
        return aggregate.function
    if not isinstance(aggregate.operand, PresentValue):
        text = expression_text(aggregate)
        raise FilterError(f"{text} needs a name: {text} as NAME")
    return f"{aggregate.operand.name}_{aggregate.function}"


def _option_text(parsed: ParsedRule, name: str) -> str:
    value = getattr(parsed, name)
    if value is None or value is False:
        return ""
    if name in ("ordered", "shared"):
        return name
    if name == "by":
        return f"by {expression_text(value)} {'desc' if parsed.descending else 'asc'}"
    if name == "show":
        return "show " + ", ".join(_shown_text(one) for one in value)
    if name == "expect":
        if isinstance(value, ExpectedBox):
            return f"expect box({', '.join(literal_text(one) for one in msgspec.structs.astuple(value))})"
        return f"expect ({', '.join(map(literal_text, value.values))})"
    if name in ("top", "at_most"):
        return f"{name} {value}"
    if name in ("distinct", "latest", "at"):
        return f"{name} {name_text(value)}"
    if name == "per":
        return f"per {value}"
    if name == "timezone":
        return f"timezone {literal_text(value)}"
    if isinstance(value, Span):
        return f"{name} {span_text(value)}"
    return f"{name} {expression_text(value)}"


def _shown_text(shown: Shown) -> str:
    text = expression_text(shown.aggregate)
    operand = shown.aggregate.operand
    plain = operand is None or isinstance(operand, PresentValue)
    return text if plain and shown.name == shown_name(shown.aggregate) else f"{text} as {name_text(shown.name)}"
