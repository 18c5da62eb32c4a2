"""Counts the function calls of the state machines."""

import contextlib
import sys
from pathlib import Path

import cluster

SOURCE = str(Path(cluster.__file__).parent)
HARNESS = str(Path(SOURCE, "testing"))


@contextlib.contextmanager
def counted_calls():
    """Yield a function that returns how often the block has entered a Python function of the state machines."""
    calls = 0

    def count(frame, event, _):
        nonlocal calls
        file = frame.f_code.co_filename
        calls += event == "call" and file.startswith(SOURCE) and not file.startswith(HARNESS)

    former = sys.getprofile()
    sys.setprofile(count)
    try:
        yield lambda: calls
    finally:
        sys.setprofile(former)


def calls_of(work):
    with counted_calls() as calls:
        work()
    return calls()
