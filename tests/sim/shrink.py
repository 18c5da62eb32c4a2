"""Shrinks a failing run by skipping actions for as long as it still fails.

A run is determined by its seed, its scenario and the skipped actions. Large blocks of actions are skipped first, then
smaller ones (delta debugging, A. Zeller and R. Hildebrandt, IEEE TSE 28(2), 2002).
"""

from collections.abc import Callable

from tests.sim.run import world_of

ATTEMPTS = 200


def fails(seed: int, scenario: str, without: frozenset[int]) -> bool:
    """Return whether the run fails when the actions in `without` are skipped."""
    world = world_of(seed, scenario, without)
    try:
        world.run()
    except Exception:
        return True
    finally:
        world.assembly.roles.clear()
    return False


def shrink(seed: int, scenario: str, *, attempts: int = ATTEMPTS) -> frozenset[int]:
    """Return the actions that can be skipped with the run still failing, trying at most `attempts` runs."""
    world = world_of(seed, scenario)
    actions = world.plan.actions
    world.assembly.roles.clear()
    return smallest(actions, lambda without: fails(seed, scenario, without), attempts)


def smallest(actions: int, still_fails: Callable[[frozenset[int]], bool], attempts: int) -> frozenset[int]:
    """Return a set of skipped actions for which `still_fails` is true, halving the block size in each pass."""
    without: frozenset[int] = frozenset()
    size = max(actions // 2, 1)
    while True:
        for begin in range(0, actions, size):
            block = without | frozenset(range(begin, min(begin + size, actions)))
            if block == without:
                continue
            if attempts == 0:
                return without
            attempts -= 1
            if still_fails(block):
                without = block
        if size == 1:
            return without
        size = max(size // 2, 1)
