"""Run public MQTT test suites against a broker, and tell which tests it fails and why.

python -m tests.suites FOLDER [HOST:PORT] [--only WORDS]     FOLDER holds `mosquitto` and `paho`
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

from tests.suites import paho, sequences
from tests.suites.broker import with_broker
from tests.suites.differences import reason_for

Test = TypeVar("Test")


def tell(suite: str, tests: Iterable[Test], run: Callable[[Test], str], name: Callable[[Test], str]) -> int:
    """Run the tests of one suite, print what fails, and return how many did for no known reason."""
    begun = time.monotonic()
    passed, reasons = 0, Counter()
    for test in tests:
        happened = run(test)
        passed += not happened
        if happened:
            print(f"{name(test)}: {happened}", flush=True)
            reasons[reason_for(f"{name(test)}: {happened}")] += 1
    print(f"{suite}: {passed} passed, {reasons.total()} failed, {time.monotonic() - begun:.0f} s")
    for reason, count in reasons.most_common():
        print(f"{count:6}  {reason or 'no known reason'}", flush=True)
    return reasons[""]


def main() -> int:
    """Return the exit code: 1 if a test has failed for no known reason."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites", description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path, help="holds `mosquitto` and `paho`")
    parser.add_argument(
        "address", metavar="HOST:PORT", nargs="?", default="", help="of a broker; without it, one is started"
    )
    parser.add_argument("--only", default="", metavar="WORDS", help="run the tests whose names hold this")
    given = parser.parse_args()
    host, _, port = given.address.rpartition(":")
    if given.address and (not host or not port.isdecimal()):
        parser.error(f"{given.address}: not HOST:PORT")
    if not (given.folder / sequences.FOLDER).is_dir() or not (given.folder / paho.FOLDER).is_dir():
        parser.error(f"{given.folder}: {sequences.FOLDER} and {paho.FOLDER} are not there")
    parts = [one for one in sequences.read(given.folder) if given.only in one.name]
    wholes = [one for one in paho.read(given.folder) if given.only in str(one)]

    def run_both(address: tuple[str, int]) -> int:
        failed = tell("Mosquitto's sequences", parts, lambda one: sequences.run(address, one), lambda one: one.name)
        failed += tell("Paho's interoperability tests", wholes, lambda one: paho.run(address, one), str)
        return 1 if failed else 0

    return run_both((host, int(port))) if given.address else with_broker(run_both)


if __name__ == "__main__":
    sys.exit(main())
