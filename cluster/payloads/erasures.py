"""Decides whether a publication is erased. `output/redacting.py` is the Arrow version, and `spark/erased.py` Spark's.

A request names devices as the console lists them: by `device_name`, or else by the publisher.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from cluster.messages.erasures import ErasureRequest
from cluster.payloads.device_messages import listed_name
from cluster.wire.split import readings_in


class ErasedDevices:
    """The combined effect of some requests. It is false if there are none."""

    def __init__(self, requests: Iterable[ErasureRequest] = ()) -> None:
        self.untils_us: dict[tuple[str, ...], dict[str, int]] = {}
        """The time of each device's latest erasure, by the naming attributes: {("station",): {"north": until_us}}."""
        self.last_us = -1
        """No publication that was accepted after this time is erased."""
        for request in sorted(requests, key=lambda one: one.until_us):
            self.untils_us.setdefault(request.keys, {}).update(dict.fromkeys(request.devices, request.until_us))
            self.last_us = request.until_us

    def __bool__(self) -> bool:
        return bool(self.untils_us)

    def covers(self, attributes: Mapping[str, Any], publisher: str, accepted_us: float) -> bool:
        """Return whether a publication is erased. A split message is erased if any of its readings is."""
        return accepted_us <= self.last_us and any(
            accepted_us <= untils_us.get(listed_name(reading, keys, publisher), -1)
            for reading in readings_in(attributes)
            for keys, untils_us in self.untils_us.items()
        )
