"""Adds up a counter's steps (`counters.py`) for a rule, which sees one value at a time.

Only the next value shows whether a value is a stray. So the step to a value is *held* until then, if the value may be a
stray and the step is odd. Any other step counts at once, and the next step takes it back if it led to a stray:

    values                     steps
    200.0, 200.4, 0, 200.9     0, 0.4, 0, 0.5        the 0 is held, and is a stray
    200.0, 200.4, 5, 6         0, 0.4, 0, 6          the 5 is held, and is a reset
    200.0, 200.4, 210, 200.9   0, 0.4, 9.6, -9.1     the 210 counts at once, and is a stray
    0, 9000.0, 9000.4          0, 0, 0.4             the 9000.0 is held, and the 0 is a stray

The steps so far, with a held one, always add up to the increase by the definition. A step depends only on its value and
on the four values before, its *context*. A context has no more than two equal values in a row, so that it keeps the
last change of an idle meter.
"""

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from cluster.rules.counters import LARGE_RISE, counter_step, is_first_stray, is_stray, storable

SUDDEN_RISE: Final = 100
"""A rise of more than this many times the counter's usual step is held like an odd step."""
CONTEXT: Final = 4
ROUNDING: Final = 1e-9
"""A bound for the rounding error in a sum of steps, as a fraction of the counter's value."""

Number = int | float
Values = Annotated[tuple[Number, ...], msgspec.Meta(max_length=CONTEXT)]
"""Consecutive values of a counter, oldest first."""


def next_step(context: Values, value: Number) -> Number:
    """Return what a value adds to the increase. The context is shorter only at the start of the counter's values."""
    if len(context) > 1:
        earlier, before, newest = _last_three(context)
        if before <= newest <= value <= LARGE_RISE * before:
            earlier_step, last_step, rise = before - earlier, newest - before, value - newest
            if rise <= SUDDEN_RISE * last_step and last_step <= SUDDEN_RISE * earlier_step:
                return rise  # the usual case: neither value is held, and `newest` is no stray
        if is_stray(earlier, before, newest, value):
            return storable(value - (before if _is_held(context) else newest))
        if len(context) == 2 and is_first_stray(before, newest, value):
            counted = 0 if _is_held(context) else counter_step(before, newest)
            return storable(value - newest - counted)
    if not context:
        return 0
    step = 0 if _is_held(advanced(context, value)) else counter_step(context[-1], value)
    return storable(held_step(context) + step)


def held_step(context: Values) -> Number:
    """Return the step to the newest value if it is held, and otherwise 0."""
    step: Number = counter_step(context[-2], context[-1]) if len(context) > 1 and _is_held(context) else 0
    return step


def advanced(context: Values, value: Number) -> Values:
    """Return the context of the value that follows `value`."""
    if len(context) > 1 and context[-2] == context[-1] == value:
        return context
    return (context[1], context[2], context[3], value) if len(context) == CONTEXT else (*context, value)


def assumed_context(newest: Number, increase: Number) -> Values:
    """Return made-up previous values for a counter, when only its newest value and its increase are stored.

    The values rise steadily, so that the counter's next ordinary step counts at once. Equal values would make the
    counter look idle, and its next rise would be held as a possible stray.
    """
    step = max(increase, newest * (LARGE_RISE - 1) / SUDDEN_RISE, 0)
    return (storable(newest - 2 * step), storable(newest - step), newest) if step else (newest, newest)


def _last_three(context: Values) -> Values:
    """Return the newest value and the two before it. Of only two values, the first is repeated."""
    return context[-3:] if len(context) > 2 else (context[0], *context)


def _is_held(context: Values) -> bool:
    earlier, before, newest = _last_three(context)
    if len(context) == 2 and before <= 0:
        return newest > SUDDEN_RISE  # a small rise from 0 is normal for a new counter
    if not is_stray(earlier, before, newest, before):  # not even if the counter returns to `before`
        return False
    is_sudden = len(context) > 2 and newest - before > SUDDEN_RISE * _usual_step(context[:-1])
    return is_sudden or not before <= newest <= LARGE_RISE * before


def _usual_step(values: Values) -> Number:
    """Return the size of the last step. For an idle meter, return its last change if that was a small rise, or 0."""
    if values[-1] != values[-2]:
        return abs(values[-1] - values[-2])
    former, level = values[0], values[-1]
    return level - former if former < level <= LARGE_RISE * former else 0


class CounterPart(msgspec.Struct, array_like=True, gc=False):
    """Any number of consecutive values of a counter, such as those of a period, in constant space.

    The steps of the first four values depend on the part before, so they are computed when the parts are joined.
    """

    head: Values = ()
    """The first values. If there are fewer than four, and a `tail`, the last of them counts as no stray."""
    tail: Values = ()
    """The context for the next value. It is empty while `head` has all values."""
    steps: Number = 0
    """The sum of the steps of the values after `head`."""

    @property
    def context(self) -> Values:
        return self.tail or self.head

    def append(self, value: Number) -> None:
        context = self.tail or self.head
        if not self.tail and len(context) < CONTEXT:
            self.head = advanced(context, value)
            return
        self.steps = storable(self.steps + next_step(context, value))
        self.tail = advanced(context, value)

    def extend(self, later: CounterPart) -> None:
        """Append the values of the part that follows."""
        for value in later.head:
            self.append(value)
        if not later.tail:
            return
        has_own_context = bool(self.tail) or len(self.head) == CONTEXT
        released = held_step(self.context) if len(later.head) < CONTEXT and has_own_context else 0
        self.steps, self.tail = storable(self.steps + released + later.steps), later.tail

    def increase(self) -> Number:
        """Return the increase of a counter that has no values before these, without a step that is still held."""
        if not self.head:
            return self.steps
        whole = CounterPart(tail=self.head[:1])
        for value in self.head[1:]:
            whole.append(value)
        released = held_step(whole.tail) if self.tail and len(self.head) < CONTEXT else 0
        return storable(whole.steps + released + self.steps)

    def whole_increase(self) -> Number:
        """Return the increase from the first value to the last, taking neither for a stray."""
        skipped = counter_step(*self.head[:2]) if self.begins_with_stray() else 0
        return storable(skipped + self.increase() + held_step(self.context))

    def begins_with_stray(self) -> bool:
        """Return whether the first value is a stray, if the counter has no values before these."""
        return len(self.head) > 2 and bool(is_first_stray(*self.head[:3]))

    def has_reset(self) -> bool:
        """Return whether the counter was reset. A stray at either end can look like that too."""
        if not self.head:
            return False
        first, last = self.head[0], self.context[-1]
        return self.whole_increase() - (last - first) > ROUNDING * max(abs(first), abs(last))


def interleaved(parts: Sequence[CounterPart], first: CounterPart, last: CounterPart) -> CounterPart:
    """Combine parts that overlap in time, of which `first` begins first and `last` ends last.

    The order of their values is unknown, so one part stands for all. It is extended to the first and the last value,
    which gives its own ends the neighbours that reveal a stray. If there was a reset, the part that has counted most
    has seen most of what preceded it. Otherwise the parts differ only by strays that they have taken for resets.

    A part that begins late can make the first value look like a stray, so among the parts that agree on the increase,
    `first` decides that. The one that holds back least is then chosen. For a part that ends early, the step to the last
    value can be large enough to be held, although another part has seen the values in between.
    """
    candidates = []
    for part in parts:
        extended = CounterPart(head=() if part is first else first.head[:1])
        extended.extend(part)
        extended.extend(CounterPart(head=() if part is last else last.context[-1:]))
        candidates.append(extended)
    choose = max if any(part.has_reset() for part in parts) else min
    best = choose(candidates, key=CounterPart.whole_increase)
    tolerance = ROUNDING * max(map(abs, (*best.head, *best.context)), default=0)
    agreeing = [one for one in candidates if abs(one.whole_increase() - best.whole_increase()) <= tolerance]

    def shortcomings(one: CounterPart) -> tuple[bool, Number]:
        return one.begins_with_stray() != first.begins_with_stray(), abs(held_step(one.context))

    return min(agreeing, key=shortcomings, default=best)  # infinite increases never agree
