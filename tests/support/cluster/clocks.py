"""Arbitrary origins for the monotonic clocks of simulated processes."""

import random
from collections.abc import Callable


def origins(rng: random.Random) -> Callable[[], int]:
    """Return a function that draws a new process's uptime in milliseconds, often one from just after a boot.

    The draws depend on the state of `rng`, but do not change it.
    """
    own = random.Random(hash(rng.getstate()[1]))
    return lambda: own.randrange(own.choice((1, 2_000, 60_000, 10**7, 1 << 40)))
