"""Tests of Leftovers, the stale subscriptions that a matcher deletes by key group, prioritised groups first."""

from cluster.matcher.leftovers import Leftovers
from cluster.view import key_group

SOME = list(range(1000, 1040))
GROUPS = {key_group(one) for one in SOME}


def leftovers() -> Leftovers:
    made = Leftovers()
    for group in sorted(GROUPS):
        made.add(group, [one for one in SOME if key_group(one) == group])
    return made


def take(made: Leftovers, most: int) -> list[int]:
    """Take up to `most` leftovers, check the key group of each, and return their ids."""
    taken = [made.pop() for _ in range(min(most, len(made)))]
    assert all(key_group(one) == group for group, one in taken)
    return [one for _, one in taken]


def test_each_is_known_until_it_is_taken_or_somebodys_again() -> None:
    made = leftovers()
    assert len(made) == len(SOME)
    assert all(one in made for one in SOME)
    assert 999 not in made
    made.discard(key_group(SOME[0]), SOME[0])
    made.discard(key_group(SOME[0]), SOME[0])
    made.discard(key_group(999), 999)
    assert SOME[0] not in made
    made.add(key_group(SOME[1]), [SOME[1]])
    assert len(made) == len(SOME) - 1, "it was known"
    assert sorted([*take(made, 10), *take(made, 1000)]) == SOME[1:]
    assert (len(made), made.urgent) == (0, False)
    assert not any(made.of(group) for group in GROUPS)
    made.discard(key_group(SOME[5]), SOME[5])


def test_those_in_the_way_come_first() -> None:
    made = leftovers()
    first = {key_group(one) for one in SOME[30:33]}
    made.prioritise([*first, 4095, 0])
    assert made.urgent
    urgent = [one for one in SOME if key_group(one) in first]
    made.discard(key_group(urgent[0]), urgent[0])
    assert sorted(take(made, len(urgent) - 1)) == urgent[1:]
    assert not made.urgent
    made.prioritise(GROUPS)
    assert made.urgent
    made.prioritise([])
    assert not made.urgent
    assert len(made) == len(SOME) - len(urgent)


def test_a_group_without_any_is_not_in_the_way() -> None:
    made = leftovers()
    made.add(4000, [])
    made.prioritise({4000} - GROUPS)
    assert not made.urgent
