"""Executes every example and every invalid filter on the page about filters, and in `filter_examples.md`."""

import json
from pathlib import Path

import pytest

from cluster import F, FilterError, parse
from cluster.language import Filter, as_filter, normal_matches
from tests.support.manual import code, page, table

TEXT = page("reference/filters.md")
RESULTS = {"true": True, "false": False, "unknown": None}


PAGES = (TEXT, Path(__file__).with_name("filter_examples.md").read_text("utf-8"))
EXAMPLES = [row for text in PAGES for row in table(text, "filter", "attributes", "result")]
REFUSALS = table(PAGES[1], "filter", "the error message contains")


def test_the_page_has_the_tables() -> None:
    assert len(EXAMPLES) >= 90
    assert len(REFUSALS) >= 20
    assert {row[2] for row in EXAMPLES} == set(RESULTS)


@pytest.mark.parametrize("row", EXAMPLES, ids=lambda row: f"{row[0]} {row[1]}")
def test_example(row: list[str]) -> None:
    text, attributes = code(row[0]), json.loads(code(row[1]))
    parsed = parse(text)
    assert parsed.evaluate(attributes) is RESULTS[row[2]]
    assert normal_matches(parsed.normal_form, attributes) is (RESULTS[row[2]] is True)
    assert as_filter(parsed.to_json()) == parse(parsed.text) == parsed


@pytest.mark.parametrize("row", REFUSALS, ids=lambda row: row[0])
def test_refusal(row: list[str]) -> None:
    with pytest.raises(FilterError) as caught:
        parse(code(row[0]))
    assert row[1] in caught.value.reason
    assert caught.value.position is not None


def test_the_spellings_agree() -> None:
    spellings = dict(table(TEXT, "form", "example"))
    text = parse(code(spellings["text"]))
    assert as_filter(eval(code(spellings["Python"]), {"F": F})) == text
    start = code(spellings["JSON"]).removesuffix(", ...]}")
    assert json.dumps(text.to_json()).startswith(start)
    assert isinstance(text, Filter)


@pytest.mark.parametrize("row", table(TEXT, "text", "Python", "JSON"), ids=lambda row: row[0])
def test_the_spellings_of_computed_values_agree(row: list[str]) -> None:
    text, python, document = map(code, row)
    assert as_filter(eval(python, {"F": F})) == as_filter(json.loads(document)) == parse(text)
    assert parse(text).to_json() == json.loads(document)
