"""Run public MQTT test suites against a broker, and report each failure with its known reason.

python -m tests.suites FOLDER [HOST:PORT] [--only WORDS]

FOLDER is a checkout of eclipse-mosquitto/mosquitto or of eclipse-paho/paho.mqtt.testing, or a folder that contains
such checkouts.
"""

import argparse
import sys
import time
from collections import Counter
from pathlib import Path
from types import ModuleType

from bench.common.machine_lock import run_alone
from tests.suites import paho, sequences
from tests.suites.broker import with_broker
from tests.suites.differences import reason_for

SUITES = {"Mosquitto's sequences": sequences, "Paho's interoperability tests": paho}


def run_suite(title: str, suite: ModuleType, folder: Path, address: tuple[str, int], only: str) -> int:
    """Run one suite and print its failures; return the number of failures without a known reason."""
    checkout = next((one for one in (folder, *sorted(folder.iterdir())) if (one / suite.FOLDER).is_dir()), None)
    if checkout is None:
        print(f"{title}: not run, {folder} has no checkout with the folder {suite.FOLDER}")
        return 0
    started = time.monotonic()
    passed, reasons = 0, Counter()
    for test in (one for one in suite.read(checkout) if only in str(one)):
        failure = suite.run(address, test)
        passed += not failure
        if failure:
            print(f"{test}: {failure}", flush=True)
            reasons[reason_for(f"{test}: {failure}")] += 1
    print(f"{title}: {passed} passed, {reasons.total()} failed, {time.monotonic() - started:.0f} s")
    for reason, count in reasons.most_common():
        print(f"{count:6}  {reason or 'no known reason'}", flush=True)
    return reasons[""]


def main() -> int:
    """Return the exit code: 1 if a test failed without a known reason."""
    parser = argparse.ArgumentParser(prog="python -m tests.suites", description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path, help="a checkout of a suite, or a folder that contains checkouts")
    parser.add_argument("address", metavar="HOST:PORT", nargs="?", default="", help="default: start a broker")
    parser.add_argument("--only", default="", metavar="WORDS", help="run only tests whose names contain this text")
    given = parser.parse_args()
    host, _, port = given.address.rpartition(":")
    if given.address and (not host or not port.isdecimal()):
        parser.error(f"{given.address}: not HOST:PORT")
    if not any(any(given.folder.glob(f"{depth}{suite.FOLDER}")) for suite in SUITES.values() for depth in ("", "*/")):
        parser.error(f"{given.folder}: found neither {sequences.FOLDER} nor {paho.FOLDER}")

    def run_all(address: tuple[str, int]) -> int:
        return int(sum(run_suite(*suite, given.folder, address, given.only) for suite in SUITES.items()) > 0)

    return run_all((host, int(port))) if given.address else with_broker(run_all)


if __name__ == "__main__":
    sys.exit(run_alone(main))
