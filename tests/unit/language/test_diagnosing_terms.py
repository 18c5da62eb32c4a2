"""What `explain`, `fit` and `check --covers` report for filters with expressions."""

from __future__ import annotations

import pytest

from cluster.language import Seen, fit_of, parse
from cluster.language.counterexample import counterexample
from cluster.language.inputs import conjunctions_naming

READING = {"a": 3, "b": 0, "s": "On", "cells.0": 3.5, "cells.1": 2.5, "payload.cut": 1}


@pytest.mark.parametrize(
    ("text", "reason", "detail"),
    [
        ("a - b > 5", "below", "a - b is the number 3: 2 below 5 (a is the number 3, b is the number 0)"),
        ("a < b", "not_matched", "a is the number 3, b is the number 0"),
        ("a < c", "absent", "c is absent"),
        ("a / b > 1", "undefined", "no result, because a is the number 3, b is the number 0"),
        ("all(cells) > 3", "not_matched", "`cells.1` is the number 2.5"),
        ("all(cells) > 2", "cut", "the list may have more elements, because the publication has payload.cut"),
        ("any(s) == 1", "absent", "there is no list element s.*"),
    ],
)
def test_an_explanation_names_the_deciding_attributes(text, reason, detail):
    found = parse(text).explain(READING)
    assert (found.reason, found.detail) == (reason, detail)


@pytest.mark.parametrize(
    ("text", "misfits"),
    [("any(cells) < a - b", []), ("a > c", ["c"]), ("abs(s) > 1", ["s"]), ("lower(any(cells)) == 'x'", ["cells.*"])],
)
def test_fit_checks_the_attributes_inside_expressions(text, misfits):
    seen = Seen()
    seen.add(READING)
    assert [one.attribute for one in fit_of(parse(text), seen).misfits] == misfits


def test_a_counterexample_has_real_attributes():
    assert counterexample(parse("any(c) < 1").normal_form, parse("any(c) < 3").normal_form) == {"c.0": 1}


def test_an_expression_can_ask_for_results():
    assert conjunctions_naming(parse("lower(condition) == 'hot'").normal_form, "condition")
