"""Tests of routing: every process that has the same view sends a message to the same slices."""

import subprocess
import sys
from collections import Counter

import pytest

from cluster.messages import ACCESS_POINT, DATA_LAYERS, Member, client_key
from cluster.view import first_view
from cluster.view.routing import (
    access_point_of,
    copy_of,
    exit_point_from,
    has_one_exit_point,
    unmatched_sender_of,
)
from tests.support.cluster.views import exit_point_of, grid_view


def view_with(access_points: tuple[int, ...]) -> object:
    members = [Member(layer, 0, 1, "host", 1) for layer in DATA_LAYERS if layer != ACCESS_POINT]
    return first_view([*members, *(Member(ACCESS_POINT, slot, 1, "host", 1) for slot in access_points)])


def test_clients_take_turns_over_the_access_points_of_the_view() -> None:
    view = view_with((2, 5, 9))
    chosen = [access_point_of(view, client_key(1, session)) for session in range(300)]  # type: ignore[arg-type]
    assert Counter(chosen) == {2: 100, 5: 100, 9: 100}


def test_one_exit_point_gets_everything() -> None:
    assert {exit_point_of([7], f"p{number}") for number in range(50)} == {7}


def test_the_order_in_which_exit_points_are_listed_does_not_matter() -> None:
    for number in range(200):
        name = f"publisher {number}"
        assert exit_point_of([0, 1, 2, 3], name) == exit_point_of([3, 1, 0, 2], name)


def test_any_name_is_routed() -> None:
    for name in ("", "é", "\U0001f426", "x" * 10_000, "nul\0"):
        assert exit_point_of([0, 1], name) in (0, 1)


def test_five_exit_points_share_evenly() -> None:
    counts = Counter(exit_point_of(range(5), f"sensor-{number}") for number in range(5000))
    assert min(counts.values()) > 900
    assert max(counts.values()) < 1100


@pytest.mark.full
def test_the_choice_is_the_same_in_every_process() -> None:
    names = [f"publisher-{number}" for number in range(40)]
    program = (
        "from tests.support.cluster.views import exit_point_of\n"
        "print([exit_point_of([0, 1, 2], f'publisher-{number}') for number in range(40)])"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == str([exit_point_of([0, 1, 2], name) for name in names])


def test_matchers_take_turns_in_showing_everything_whatever_size_batches_have() -> None:
    for size in (1, 3, 64, 1024):
        told = Counter(unmatched_sender_of([1, 4, 6], 1 + size * number) for number in range(3000))
        assert sorted(told) == [1, 4, 6]
        assert max(told.values()) < 1.2 * min(told.values()), (size, told)


@pytest.mark.parametrize(("access_points", "copies"), [(2, 2), (2, 3), (3, 2), (2, 8), (8, 8)])
def test_clients_are_spread_evenly_over_the_copies(access_points: int, copies: int) -> None:
    made = grid_view([[slot] for slot in range(copies)], access_points=range(access_points))
    counts = Counter(copy_of(made, access_point_of(made, client), client) for client in range(7 << 32, (7 << 32) + 240))
    assert len(counts) == copies
    assert max(counts.values()) <= 1.1 * 240 / copies


def test_with_equal_layers_a_connection_point_uses_the_slices_at_its_position():
    made = grid_view([[8], [2], [5]], connection_points=(0, 3, 4), access_points=(1, 2, 6), exit_points=(0, 7, 9))
    for home, route in {0: (1, [2], 0), 3: (2, [5], 7), 4: (6, [8], 9)}.items():
        for client in range(home << 32, (home << 32) + 20):
            slot = access_point_of(made, client)
            copy = made.copies[copy_of(made, slot, client)]
            assert (slot, copy.matchers, exit_point_from(made, str(client), home)) == route


@pytest.mark.parametrize(("homes", "count"), [(1, 3), (2, 3), (3, 2), (4, 2), (2, 4)])
def test_every_slice_gets_an_equal_share_of_equal_connection_points(homes, count):
    made = grid_view([[0]], connection_points=range(homes), access_points=range(count), exit_points=range(count))
    clients = [(home, number) for home in range(homes) for number in range(600)]
    access_points = Counter(access_point_of(made, client_key(*one)) for one in clients)
    assert list(access_points.values()) == [len(clients) // count] * count
    routes = [(home, exit_point_from(made, str(number), home)) for home, number in clients]
    assert max(Counter(slot for _, slot in routes).values()) < 1.2 * len(clients) / count
    assert has_one_exit_point(made, 0) == (len(set(routes)) == homes)
