"""How much a counter has counted: the one definition of `increase`, for rules and for the pipeline's tables.

The increase is the sum of the steps between consecutive values, without the strays. A *stray* is a single value, high
or low, after which the counter continues where it was. Of 200.0, 200.4, 0 and 200.9, the 0 is a stray, and the steps
are 0.4 and 0.5.

Whether a value is a stray depends only on the two values before it and the one after it, strays included. So any part
of a series can be evaluated without the rest. For a counter's first value, it depends on the next two.
"""

from typing import Any

from cluster.language.tree import INTEGER_HIGHEST, INTEGER_LOWEST

RESET_BELOW = 0.9
"""A counter has been reset if it falls below this fraction of its value, as in Home Assistant's `total_increasing`."""
STRAY_FACTOR = 10
"""A jump to a stray is more than this many times the step before it, and the step across it."""
FIRST_STRAY_FACTOR = 1000
"""The same for a counter's first value. It has neighbours on one side only, so the evidence must be stronger."""
LARGE_RISE = 1.1
"""A counter's step is called *odd* if the value falls, or grows to more than this multiple of the previous one."""


def counter_step(before: Any, after: Any) -> Any:
    """Return how much a counter has counted between two values.

    A large decrease means that the counter restarted at 0. A small one is noise, and is returned as a negative step,
    which cancels the step back up.
    """
    if type(before) not in (int, float) or type(after) not in (int, float):
        return 0
    has_continued = after >= min(before, RESET_BELOW * before)
    return storable(after - before) if has_continued else max(after, 0)


def storable(number: int | float) -> int | float:
    """Convert an integer beyond 64 bits to a float."""
    return float(number) if type(number) is int and not INTEGER_LOWEST <= number <= INTEGER_HIGHEST else number


def is_stray(earlier: Any, before: Any, value: Any, after: Any) -> Any:
    """Return whether `value`, the third of four consecutive values of a counter, is a stray.

    The arguments are numbers, or NumPy arrays of floats. The result is false if any of them is NaN. Two strays are
    never adjacent. A counter that resets often has none, because its jumps are not much larger than its other steps.

    Args:
        earlier: The value that precedes `before`, or `before` itself if there is none.
    """
    jump = abs(value - before)
    has_continued = (before > 0) & (after >= before)
    return has_continued & (jump > STRAY_FACTOR * (after - before)) & (jump > STRAY_FACTOR * abs(before - earlier))


def is_odd_start(first: Any, second: Any, third: Any, factor: int) -> Any:
    """Return whether a counter's first step is odd, and would count more than `factor` times its second step."""
    least = factor * abs(third - second)
    is_odd = (second < first) | (second > LARGE_RISE * first)
    return is_odd & (abs(second - first) > least) & (second > least)


def is_first_stray(first: Any, second: Any, third: Any) -> Any:
    """Return whether a counter's first value is a stray, such as the 0 of a meter that is still starting.

    The counter must go on to rise. Otherwise its values, such as 0, 5 and 5, may be those of a new and idle meter.
    """
    return (third > second) & is_odd_start(first, second, third, FIRST_STRAY_FACTOR)
