"""Pauses Python's cycle collector during work that allocates many containers and no cycles."""

import gc
from collections.abc import Callable
from functools import wraps


def without_collections[**P, T](decode: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function that decodes a client's input.

    1 MB of JSON can hold 500,000 lists. Scanning them while they are created takes four times as long as decoding.
    """

    @wraps(decode)
    def paused(*arguments: P.args, **options: P.kwargs) -> T:
        if not gc.isenabled():
            return decode(*arguments, **options)
        gc.disable()
        try:
            return decode(*arguments, **options)
        finally:
            gc.enable()

    return paused
