"""Tests that a quoted word is always a value, never an attribute, an operator or a type name."""

import re

import pytest

from cluster import FilterError, parse

FILTERS = (
    "a is number",
    "a is not null",
    "a is string or b is bool",
    "a between 1 and 2",
    "a not between 1 and 2",
    "a in (1, 2)",
    "not a > 1 and b == 2",
    "name starts_with 'x'",
    "name not like 'x%'",
    "exists a",
    "missing (a)",
    "(a > 1) is not true",
    "within(lat, lon, 1, 2, 3, 4)",
    "near(lat, lon, 1, 2, 3)",
)
WORD = re.compile(r"(?<!')\b[a-z_]+\b(?![%'])")


@pytest.mark.parametrize("text", FILTERS)
@pytest.mark.parametrize("quote", ["'", '"'])
def test_no_word_of_a_filter_can_be_quoted(text: str, quote: str) -> None:
    parse(text)
    words = list(WORD.finditer(text))
    assert len(words) > 1
    for word in words:
        quoted = f"{text[: word.start()]}{quote}{word.group()}{quote}{text[word.end() :]}"
        with pytest.raises(FilterError):
            parse(quoted)
