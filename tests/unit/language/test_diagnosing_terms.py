"""What `explain`, `fit` and `check --covers` report for filters with expressions."""

import pytest

from cluster.errors import FilterError
from cluster.language import F, Seen, fit_of, parse
from cluster.language.counterexample import counterexample
from cluster.language.inputs import conjunctions_naming
from cluster.rules.hints import subscription_hints

READING = {"a": 3, "b": 0, "s": "On", "cells.0": 3.5, "cells.1": 2.5, "payload.cut": 1}


@pytest.mark.parametrize(
    ("text", "reason", "detail"),
    [
        ("a - b > 5", "below", "a - b is the number 3: 2 below 5 (a is the number 3, b is the number 0)"),
        ("a < b", "not_matched", "a is the number 3, b is the number 0"),
        ("cells < 3", "absent", "cells is absent; to test the list, write any(cells)"),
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


@pytest.mark.parametrize("text", ["rx.rssi > 1", "any(rx.rssi) > 1", "any(rx) > 1"])
def test_the_path_into_a_list_of_objects_is_suggested(text):
    seen, reading = Seen(), {"rx.0.rssi": 2}
    seen.add(reading)
    assert str(fit_of(parse(text), seen)).endswith("write any(rx.*.rssi)")
    assert parse(text).explain(reading).detail.endswith("write any(rx.*.rssi)")


@pytest.mark.parametrize("text", ["lower(s) == 'ON'", "lower(any(s)) != 'ON'", "lower(s) in ('x', 'ON')", "a / 0 > 1"])
def test_futile_computations_get_a_warning(text):
    for subscription in (text, f"true then only {text} per k"):
        (hint,) = subscription_hints(subscription)
        assert ("by zero" if "/" in text else 'write "on"') in hint
        assert not subscription_hints(subscription.lower().replace("0", "2"))


def test_the_builder_explains_common_mistakes():
    with pytest.raises(TypeError, match=r"F\.lower\(F\.state\)"):
        F.state.lower()
    with pytest.raises(FilterError, match="between takes literals"):
        F.a.between(F.low, F.high)
