"""The configuration and the checks of the scenario `fleet`: logins, a condition, a sink and the matched output.

Each device logs in as its own user, whose role adds the attribute `device`. A condition raises an alarm per device for
one reading in a hundred, and a sink posts each alarm and its end to a local receiver. Every reading is stored.
"""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from actors.broker.storage.users_file import write_users
from bench.devices.load import LAST_S, STRIDE, VALUES
from cluster.users.secrets import stored_secret

LIMIT = VALUES * 99 // 100
WARM_UP_S = 6.0
"""Longer than `output.segment_age_s`, because sealing the first segment loads PyArrow."""

Alarm = tuple[str, str, int]
"""The device, `entered` or `left`, and the value that caused the change."""


def configure(directory: str, devices: int, receiver_url: str) -> dict[str, Any]:
    """Write the users file to the data directory, and return the sections of the configuration."""
    roles = {"device": {"set": {"device": "{user}"}, "publish": "no2 is number"}, "subscriber": {"receive": "all"}}
    names = ["subscriber-0", *(f"device-{number}" for number in range(devices))]
    users = {name: {"role": name.partition("-")[0], "secrets": [str(stored_secret(name))]} for name in names}
    write_users(Path(directory, "users.yaml"), json.dumps({"roles": roles, "users": users}))
    return {
        "conditions": {"smog": f"no2 is number then when no2 >= {LIMIT} per device"},
        "sinks": {"alarms": {"filter": "condition == 'smog'", "webhook": {"url": receiver_url}}},
        "output": {"path": "output", "all": True},
    }


def expected_alarms(devices: int, phases: Sequence[int]) -> list[Alarm]:
    """Return the condition's results for phases of load with these numbers of readings."""
    alarms: list[Alarm] = []
    raised: set[str] = set()
    for sent in (sent for total in phases for sent in range(total)):
        device, no2 = f"device-{sent % devices}", sent * STRIDE % VALUES
        if (no2 >= LIMIT) != (device in raised):
            raised ^= {device}
            alarms.append((device, "entered" if device in raised else "left", no2))
    return alarms


async def check_alarms(posted: list[dict[str, Any]], expected: list[Alarm]) -> Counter[str]:
    """Wait for the webhook requests, and count the missing and the wrong ones."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LAST_S):
            while len(posted) < len(expected):
                await asyncio.sleep(0.02)
    seen = Counter((one["key"], one["what"], one["no2"]) for one in (post["attributes"] for post in posted))
    return Counter(missing=(Counter(expected) - seen).total(), wrong=(seen - Counter(expected)).total())


def check_output(directory: str, readings: int) -> Counter[str]:
    """Count the readings that are missing from a stopped broker's matched output, or that it has twice."""
    from cluster.output.reader import open_log

    log = open_log(Path(directory, "output"))
    stored = [
        dict(row["numbers"])["due"]
        for segment in log.segments()
        for row in log.read(segment, ["publisher", "numbers"]).to_pylist()
        if not row["publisher"].startswith("condition/")
    ]
    distinct = len(set(stored))
    return Counter(missing=max(readings - distinct, 0), wrong=len(stored) - min(distinct, readings))
