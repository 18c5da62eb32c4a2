"""Stores records about alarms as retained messages.

They therefore survive restarts, scaling and a restore, like the results that keep the alarms active. Their publisher is
ACKNOWLEDGER, so they are addressed like the results of a shared rule: only a filter that requires the hidden attribute
receives them, and only for a user with `receive: all`.

Only the cluster's own user may use that client id. A cluster without users cannot tell that user from other clients, so
each record is also signed with the cluster's secret key.
"""

import asyncio
import contextlib
import hmac
import math
import random
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from actors.broker.clients.service_login import internal_client
from actors.broker.storage.ngsi_key import ngsi_key
from actors.services.web.console.access import Unavailable
from cluster.client import Client
from cluster.conditions.definition import UNRESTRICTED
from cluster.config import Config
from cluster.errors import ConnectionLostError
from cluster.helpers.turns import in_turns
from cluster.wire.frames import Facts
from cluster.wire.results import ACKNOWLEDGER, PUBLISHER_PREFIX, SHARED_ATTRIBUTE, fact_attributes

NAME: Final = ACKNOWLEDGER.removeprefix(PUBLISHER_PREFIX)
FRESH_S = 10.0
"""How long the records are cached, and thus how late those of a command or another web server appear."""
LOAD_S = 5.0
BATCH: Final = 256
FIRST_INSTANCE: Final = 3 << 61
"""A connection point deletes the retained results of removed conditions, and reads a condition's version from the
publisher instance (`generation_of`). No condition reaches the version of these instances."""

RecordId = tuple[int, int]
"""The instance and the sequence number of a record's publication."""


def filter_of(what: str) -> str:
    # With `==`, the subscription would count as one to a shared rule. The test of `what` lets the search use an index.
    return f'`{SHARED_ATTRIBUTE}` starts_with "{NAME}" and what == "{what}"'


class RecordStore:
    """Reads and writes the records of all users. `what` names a kind of record. Methods raise KittiwakeError."""

    def __init__(self, config: Config, writing: asyncio.Lock | None = None) -> None:
        self._config = config
        self._writing = writing or asyncio.Lock()  # a second connection with the same client id would end the first
        # One instance for all records, because each connection point scans the instances several times a second.
        self._instance, self._sequence = FIRST_INSTANCE + secrets.randbits(61), 1
        self._key = b""

    async def load[T](self, what: str, kind: type[T], timeout_s: float | None = None) -> dict[RecordId, T]:
        name = f"{what}-{secrets.token_hex(4)}"
        try:
            async with asyncio.timeout(timeout_s or LOAD_S), internal_client(self._config, name) as client:
                stream = await client.subscribe(filter_of(what), policy="disconnect", initial="valid", wakes=False)
                retained = await stream.caught_up()
        except TimeoutError as error:
            raise Unavailable("the cluster does not answer") from error
        records: dict[RecordId, T] = {}
        async for one in in_turns(retained):
            # A forged publication need not even decode as a result.
            with contextlib.suppress(KeyError, TypeError, ValueError, OverflowError, msgspec.DecodeError):
                record, signature = str(one.attributes["record"]), str(one.attributes["signature"])
                if hmac.compare_digest(signature, await self._signature(record)) and one.publisher == ACKNOWLEDGER:
                    records[one.instance, one.sequence] = msgspec.json.decode(record, type=kind)
        return records

    async def write(self, what: str, changes: Mapping[Any, object], outdated: Sequence[RecordId] = ()) -> None:
        """Delete the outdated records, and replace those with the keys of `changes`. A value of None deletes one."""
        # All publishers share the replacing keys, so these must be impossible to guess.
        waiting = [(await self._signature(f"{what} {key!a}"), value) async for key, value in in_turns(changes.items())]
        async with self._writing:
            while waiting:
                numbering = {"instance": self._instance, "first_sequence": self._sequence}
                self._sequence += len(waiting)
                try:
                    async with internal_client(self._config, what, client_id=ACKNOWLEDGER, **numbering) as client:
                        await asyncio.gather(*(client.unpublish(number, instance=one) for one, number in outdated))
                        while waiting:
                            await asyncio.gather(*(self._put(client, what, *one) for one in waiting[:BATCH]))
                            del waiting[:BATCH]
                except ConnectionLostError as error:
                    if error.code != "taken_over":
                        raise
                    await asyncio.sleep(random.random())  # a command or another web server is writing

    async def _put(self, client: Client, what: str, key: str, value: object) -> None:
        if value is None:
            await client.unpublish(key=key)
            return
        record = msgspec.json.encode(value).decode()
        facts = fact_attributes(NAME, UNRESTRICTED, Facts(0, what, None, time.time_ns() // 1000, 0, 0, False))
        attributes = facts | {"what": what, "record": record, "signature": await self._signature(record)}
        await client.publish(attributes, valid_for=math.inf, key=key)

    async def _signature(self, text: str) -> str:
        self._key = self._key or hmac.digest(await ngsi_key(self._config), b"acknowledged", "sha256")
        return hmac.digest(self._key, text.encode(), "sha256").hex()
