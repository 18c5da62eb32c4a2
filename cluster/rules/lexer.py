"""Splits the text of a rule into tokens.

The tokens are those of filters (`language/lexer.py`), plus the arithmetic operators and `time`: a duration such as
`10m` or `1h30m`, whose value is in microseconds.
"""

from __future__ import annotations

import re

from msgspec.structs import replace

from cluster.errors import FilterError
from cluster.helpers.duration import UNITS
from cluster.language.context import CONTEXT_NAME
from cluster.language.lexer import SYNONYMS, Token, tokens_of
from cluster.language.limits import FilterLimits, counted_bytes

SECOND = 1_000_000
"""One second in microseconds. Rules use integer microseconds so that times compare exactly."""

_LONGEST = 1e12
"""Numbers in a duration are capped at this value, which still exceeds every limit."""
_UNIT = "|".join(sorted(UNITS, key=len, reverse=True))
_NUMBER = r"(?:0|[1-9][0-9]*)(?:\.[0-9]+)?"
_TIME_PART = re.compile(rf"([0-9]+(?:\.[0-9]+)?)({_UNIT})")
_TIME_GROUP, _SIGN_GROUP = 1, 3
_TOKEN = re.compile(
    rf"""
    [ \t\r\n]*+ (?:
      ([0-9]+(?:\.[0-9]+)?(?:{_UNIT})(?:[0-9]+(?:\.[0-9]+)?(?:{_UNIT}))*)(?![A-Za-z0-9_.])   # 1 time
    | ({_NUMBER}(?:[eE][+-]?[0-9]+)?)(?![A-Za-z0-9_.])                                       # 2 number
    | (<>|[<>=!]=|[<>=(),+*/-])                                                              # 3 sign
    | ("[^"\\]*+(?:\\.[^"\\]*+)*+" | '[^']*+(?:''[^']*+)*+' | `[^`]*+(?:``[^`]*+)*+`)        # 4 quoted
    | (\${CONTEXT_NAME.pattern} | [A-Za-z_][A-Za-z0-9_]*(?:\.[A-Za-z_][A-Za-z0-9_]*)*)       # 5 word
    | (.)                                                                                    # 6 anything else
    )""",
    re.VERBOSE | re.DOTALL,
)


def rule_tokens(text: str, limits: FilterLimits) -> list[Token]:
    """Split a rule's text into tokens. Invalid text yields an `error` token, which the parser reports.

    Raises:
        FilterError: The text exceeds the size limit.
    """
    if counted_bytes(text, limits) > limits.text_bytes:
        raise FilterError(f"a text of more than {limits.text_bytes} bytes", limit=limits.text_bytes)
    limits = replace(limits, text_bytes=4 * len(text))  # the size is checked, and an area may exceed the limit
    tokens: list[Token] = []
    for match in _TOKEN.finditer(text.rstrip(" \t\r\n")):
        group = match.lastindex
        assert group is not None
        value = match[group]
        position = match.start(group)
        if group == _TIME_GROUP:
            tokens.append(("time", microseconds(value), position))
        elif group == _SIGN_GROUP:
            sign = SYNONYMS.get(value, value)
            tokens.append((sign, sign, position))
        else:
            # Delegate names and literals to the filter lexer, so that they have the same meaning and errors.
            (kind, token_value, offset), *rest = tokens_of(value, limits)
            tokens.append((kind, token_value, position + offset))
            if kind == "error":
                return tokens + rest
    tokens.append(("end", "the end", len(text)))
    return tokens


def microseconds(text: str) -> int:
    """Convert a duration such as `1h30m` to microseconds."""
    return sum(round(min(float(number), _LONGEST) * UNITS[unit] * SECOND) for number, unit in _TIME_PART.findall(text))


def time_text(microseconds: int) -> str:
    """Format a duration for canonical text, in the largest unit that divides it exactly."""
    for unit in ("d", "h", "m", "s", "ms"):
        size = round(UNITS[unit] * SECOND)
        if microseconds % size == 0:
            return f"{microseconds // size}{unit}"
    return f"{microseconds / 1000!r}ms"
