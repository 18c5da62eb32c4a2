"""The shortcuts for exact topics and for LIKE patterns without `_` give the results of the general code."""

import random

import pytest

from cluster import FilterError, parse
from cluster.language import FilterLimits, patterns


@pytest.mark.parametrize("name", ["topic", "a.b", "then", "IN", "true", "_1"])
@pytest.mark.parametrize("value", ["a/b", "", "it's", "a\\\\b", "é", "a\tb", 'a" or b == "c', "$x then y"])
@pytest.mark.parametrize("limits", [FilterLimits(), FilterLimits(name_bytes=2)])
def test_an_equality_parses_as_it_does_with_a_leading_space(name, value, limits):
    def outcome(text):
        try:
            parsed = parse(text, limits)
        except FilterError as error:
            return error.reason
        return parsed.tree, parsed.normal_form, parsed.text

    assert outcome(f'{name} == "{value}"') == outcome(f' {name} == "{value}"')


def test_like_without_single_character_wildcards():
    rng = random.Random(0)
    for _ in range(3000):
        pattern = "".join(rng.choices(("a", "b", "%", "%", "\\%", "\\_", "\\\\", "\n"), k=rng.randint(0, 5)))
        text = "".join(rng.choices("aab%_\\\n", k=rng.randint(0, 5)))
        assert patterns.literal_pieces(pattern) == ["".join(piece) for piece in patterns.split_like(pattern)]
        assert patterns.string_test("like", pattern)(text) is patterns._like(pattern)(text), (pattern, text)
