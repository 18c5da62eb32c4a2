"""The choice of sources: vacancies are filled at once, and everything else waits for the rotation."""

import pytest

from cluster.errors import FilterError
from cluster.interest.cards import SourceCard, encode_details
from cluster.interest.selection import Selection
from cluster.language import parse


def card(name, announced="", **details):
    text = f'kind == "air" and serial == "{name}"' + (announced and f" and {announced}")
    return SourceCard(name, 0, parse(text).normal_form, encode_details(details))


def chosen(selection, now_s, cards=None, *, sees_readings=False):
    if cards is not None:
        selection.set_sources(cards)
    selection.choose(now_s, sees_readings=sees_readings)
    return "".join(sorted(one.publisher for one in selection.chosen))


def test_the_best_stay_until_the_rotation_and_a_vacancy_is_filled_at_once():
    selection = Selection(2, "all", "battery desc", 600)
    a, b, c, unknown = card("a", battery=90), card("b", battery=80), card("c", battery=70), card("d")
    assert chosen(selection, 0, [unknown, c, b, a]) == "ab"
    assert selection.filter == 'serial in ("a", "b")'
    assert chosen(selection, 10, [card("a", battery=10), b, c, unknown]) == "ab"
    assert chosen(selection, 600) == "bc"
    assert chosen(selection, 610, [card("a", battery=10), c, unknown]) == "ac"
    assert chosen(selection, 620, []) == ""
    assert not parse(selection.filter).matches({"serial": "a"})


def test_without_a_preference_all_take_turns():
    selection = Selection(1, "all", None, 600)
    selection.set_sources(map(card, "abc"))
    assert [chosen(selection, 600 * turn) for turn in range(6)] == list("abcabc")


def test_a_silent_source_is_replaced_and_tried_again_later():
    selection = Selection(1, "all", "battery desc", 600)
    selection.set_sources([card("a", battery=90), card("b", battery=10)])
    turns = []
    for now_s in range(0, 5400, 600):
        turns.append(chosen(selection, now_s, sees_readings=True))
        if turns[-1] == "b":
            selection.delivered({"serial": "b"}, now_s + 300)
    assert "".join(turns) == "abbbbbbab"


def test_a_value_that_only_readings_report_is_learned():
    selection = Selection(1, "all", "battery desc", 600)
    selection.set_sources([card(name, "battery between 0 and 100") for name in "abc"])
    turns = []
    for now_s in range(0, 3000, 600):
        turns.append(chosen(selection, now_s))
        selection.delivered({"serial": turns[-1], "battery": {"a": 20, "b": 90, "c": 50}[turns[-1]]}, now_s + 1)
    assert "".join(turns) == "abcbb"


def test_each_cell_has_its_own_sources_and_one_without_a_position_is_reported():
    selection = Selection(1, "cell(lat, lon, 1000)", "battery asc", 600)
    here, there = "lat == 40.42 and lon == -3.7", "within(lat, lon, 41.001, -3.701, 41.002, -3.7)"
    cards = [card("a", here, battery=2), card("b", here, battery=1), card("c", there), card("d")]
    assert chosen(selection, 0, cards) == "bc"
    assert selection.unusable == cards[3:]


def test_long_lists_are_split():
    selection = Selection(300, "all", None, 600)
    chosen(selection, 0, [card(str(number)) for number in range(300)])
    wanted = parse(selection.filter)
    assert all(wanted.matches({"serial": str(number)}) for number in range(300))


@pytest.mark.parametrize(
    "arguments",
    [(0, "all", None, 1), (True, "all", None, 1), (1, "a b", None, 1), (1, "all", "battery", 1), (1, "all", None, 0)],
)
def test_invalid_arguments_are_refused(arguments):
    with pytest.raises(FilterError):
        Selection(*arguments)
