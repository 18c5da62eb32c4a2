"""Text of a rule -> tokens.

Names, strings and comparison signs are those of filters. Besides there are the signs of arithmetic, and numbers with a
unit of time attached: `10m`, `1h30m`. A token is (kind, value, position); the kinds are `name`, `quoted` (a name in
backticks), `context`, `literal`, `time` (a number with a unit, as microseconds), `end`, `error`, and each sign itself.
"""

from __future__ import annotations

import re

from cluster.duration import UNITS
from cluster.errors import FilterError
from cluster.language.context import CONTEXT_NAME
from cluster.language.lexer import SYNONYMS, Token, tokens_of
from cluster.language.limits import FilterLimits

SECOND = 1_000_000
"""Microseconds. All times of a fold are in microseconds, so that two of them are equal or not."""

_LONGEST = 1e12
"""A longer time is read as this one, which is beyond every limit too."""
_UNIT = "|".join(sorted(UNITS, key=len, reverse=True))
_NUMBER = r"(?:0|[1-9][0-9]*)(?:\.[0-9]+)?"
_TIME_PART = re.compile(rf"([0-9]+(?:\.[0-9]+)?)({_UNIT})")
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
    """Return the tokens of a text, closed by one `end` or `error` token; an error's value is its reason.

    Raises: FilterError at once for a text that is over the limit.
    """
    if len(text.encode(errors="surrogatepass")) > limits.text_bytes:
        raise FilterError(f"a text of more than {limits.text_bytes} bytes", limit=limits.text_bytes)
    tokens: list[Token] = []
    for found in _TOKEN.finditer(text.rstrip(" \t\r\n")):
        group = found.lastindex
        assert group is not None
        value = found[group]
        position = found.start(group)
        if group == 1:
            tokens.append(("time", microseconds(value), position))
        elif group == 3:
            sign = SYNONYMS.get(value, value)
            tokens.append((sign, sign, position))
        else:
            # What looks as in a filter means the same, and is refused for the same reasons.
            (kind, same, offset), *rest = tokens_of(value, limits)
            tokens.append((kind, same, position + offset))
            if kind == "error":
                return tokens + rest
    tokens.append(("end", "the end", len(text)))
    return tokens


def microseconds(text: str) -> int:
    """Return a time such as `1h30m` in microseconds."""
    return sum(round(min(float(number), _LONGEST) * UNITS[unit] * SECOND) for number, unit in _TIME_PART.findall(text))


def time_text(microseconds: int) -> str:
    """Return a time as it stands in the canonical text: in the largest unit of which it is a multiple."""
    for unit in ("d", "h", "m", "s", "ms"):
        size = round(UNITS[unit] * SECOND)
        if microseconds % size == 0:
            return f"{microseconds // size}{unit}"
    return f"{microseconds / 1000!r}ms"
