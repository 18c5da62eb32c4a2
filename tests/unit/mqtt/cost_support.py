"""Counts the function calls of the state machines."""

import sys
from pathlib import Path

import cluster

SOURCE = str(Path(cluster.__file__).parent)
HARNESS = str(Path(SOURCE, "testing"))


def calls_of(work):
    """Return how often `work` enters a Python function of the state machines."""
    calls = 0

    def count(frame, event, _):
        nonlocal calls
        file = frame.f_code.co_filename
        calls += event == "call" and file.startswith(SOURCE) and not file.startswith(HARNESS)

    former = sys.getprofile()
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(former)
    return calls
