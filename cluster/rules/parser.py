"""Parses the text of a rule, the part of a subscription after `then`, into a `ParsedRule`."""

from functools import lru_cache
from typing import Any

from cluster.errors import FilterError
from cluster.language import tree
from cluster.language.limits import DEFAULT_LIMITS, WIDEST_LIMITS, FilterLimits
from cluster.language.parser import built_at
from cluster.rules.expression_parser import ExpressionParser
from cluster.rules.keys import Per, parse_per
from cluster.rules.parsed import (
    COMMON_OPTIONS,
    MAX_AT_MOST,
    MAX_SHOWN,
    MAX_TOP,
    OPTIONS,
    RULES,
    ExpectedBox,
    ExpectedKeys,
    ParsedRule,
    Shown,
    checked,
    shown_name,
)
from cluster.rules.spans import zone_named
from cluster.rules.windows import NEVER

OPTION_WORDS = sorted({option for options in OPTIONS.values() for option in options} | {*COMMON_OPTIONS})
TIMES = ("lasting", "ended_for", "silent", "every", "within", "late", "lifetime")
SPANS = ("every", "within")
"""The rule options that accept a number of readings or months as well as a duration."""
CONDITIONS = ("when", "until", "urgent", "only")
COUNTS = {"top": MAX_TOP, "at_most": MAX_AT_MOST}
NAMES = ("distinct", "latest", "at")


def parse_rule(text: str, limits: FilterLimits = DEFAULT_LIMITS) -> ParsedRule:
    """Parse a rule such as `top 10 by no2 desc within 1h`.

    Raises:
        FilterError: The rule is invalid. The error has the character offset and any exceeded limit.
    """
    parser = ExpressionParser(text, limits)
    rule = next((word for word in (*RULES, "lifetime") if parser.accept_word(word)), None)
    if rule is None:
        raise parser.error(f"expected one of {', '.join(RULES)}", found=True)
    fields: dict[str, Any] = {"rule": rule}
    parse_option(parser, rule, fields)
    while not parser.ended:
        position = parser.position
        if "lifetime" in fields and "opened_us" not in fields and parser.accept_word("opened_us"):
            fields["opened_us"] = _count(parser, "opened_us", NEVER)
            continue
        if rule == "lifetime":
            raise parser.error(
                "expected the end; to combine 'lifetime' with a rule, write it after the rule", found=True
            )
        option = next((word for word in OPTION_WORDS if parser.accept_word(word)), None)
        if option is None:
            raise parser.error(f"expected an option of {rule!r} ({', '.join(OPTIONS[rule])}) or the end", found=True)
        if option in fields:
            raise FilterError(f"{option!r} is given twice", position=position)
        if option not in OPTIONS[rule] and option not in COMMON_OPTIONS:
            raise FilterError(
                f"{rule!r} takes no {option!r}; its options are {', '.join(OPTIONS[rule])}", position=position
            )
        parse_option(parser, option, fields)
    return built_at(0, checked, ParsedRule(**fields))


@lru_cache(maxsize=1024)
def parse_key(text: str) -> Per | None:
    """Parse the key expression that follows `per`. Return None if it is invalid, or is `all`."""
    try:
        parser = ExpressionParser(text, WIDEST_LIMITS)
        per = parse_per(parser)
    except FilterError:
        return None
    return per if per.parts and parser.ended else None


def parse_option(parser: ExpressionParser, name: str, fields: dict[str, Any]) -> None:
    """Parse the arguments of the rule or option `name`, and store them in `fields`, for `ParsedRule`."""
    if name in CONDITIONS:
        fields[name] = parser.condition()
    elif name in SPANS:
        fields[name] = parser.span(repr(name))
    elif name == "timezone":
        fields[name] = _timezone(parser)
    elif name in TIMES:
        fields[name] = parser.duration(repr(name))
    elif name in COUNTS:
        fields[name] = _count(parser, name, COUNTS[name])
    elif name in NAMES:
        fields[name] = parser.name()
    elif name == "by":
        fields["by"] = parser.value()
        fields["descending"] = parser.accept_word("desc")
        if not fields["descending"] and not parser.accept_word("asc"):
            raise parser.error("expected a sort order: 'desc' for the highest, 'asc' for the lowest", found=True)
    elif name == "per":
        fields["per"] = parse_per(parser)
    elif name == "expect":
        fields["expect"] = _expected(parser)
    elif name == "show":
        fields["show"] = _shown(parser)
    else:
        assert name in ("ordered", "shared"), name
        fields[name] = True


def _count(parser: ExpressionParser, name: str, limit: int) -> int:
    position = parser.position
    count = parser.literal()
    if type(count) is not int or count < 1:
        raise FilterError(f"{name!r} needs a number of readings, 1 or more", position=position)
    if count > limit:
        raise FilterError(f"{name!r} may be {limit} at most", position=position, limit=limit)
    return count


def _timezone(parser: ExpressionParser) -> str:
    kind, name, position = parser.tokens[parser.at]
    if kind != "literal" or not isinstance(name, str):
        raise parser.error("'timezone' needs a name in quotes, such as 'Europe/Madrid'", found=True)
    parser.accept(kind)
    return built_at(position, zone_named, name).key


def _expected(parser: ExpressionParser) -> ExpectedKeys | ExpectedBox:
    position = parser.position
    if not parser.accept_word("box"):
        return ExpectedKeys(parser.literals())
    parser.expect("(")
    edges = [parser.number("a number of degrees")]
    for _ in range(3):
        parser.expect(",")
        edges.append(parser.number("a number of degrees"))
    parser.expect(")")
    try:
        tree.within("latitude", "longitude", *edges)
    except FilterError as error:
        raise FilterError(error.reason.replace("within", "box"), position=position) from error
    return ExpectedBox(*edges)


def _shown(parser: ExpressionParser) -> tuple[Shown, ...]:
    outputs: list[Shown] = []
    while True:
        position = parser.position
        if len(outputs) == MAX_SHOWN:
            raise FilterError(f"more than {MAX_SHOWN} values", position=position, limit=MAX_SHOWN)
        aggregate = parser.aggregate()
        try:
            name = parser.name() if parser.accept_word("as") else shown_name(aggregate)
        except FilterError as error:
            raise error if error.position is not None else FilterError(error.reason, position=position) from error
        outputs.append(Shown(aggregate, name))
        if not parser.accept(","):
            return tuple(outputs)
