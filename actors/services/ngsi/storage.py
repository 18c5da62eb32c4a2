"""Stores the NGSI server's records in the cluster, as retained messages with replacing keys.

Replacing keys have no compare-and-set, so one server must be the only writer. Its client has a fixed id and a durable
session: a second server takes the session over, which ends the first. A server that was disconnected at that moment
would return with outdated entities. Each server therefore stores a random token when it starts, and checks that the
token is still its own: before every reconnection, which would take the session back and send its pending updates, and
again afterwards, for a successor that started in between.
"""

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Final

from cluster.client import Client
from cluster.errors import ConnectionLostError, KittiwakeError, RejectedError
from cluster.ngsi.errors import NgsiError
from cluster.wire.reserved import NGSI_USER

Connect = Callable[..., Client]
"""Returns a client, given a suffix for its client id and further arguments of `local_client`."""

WRITER: Final = "ngsi.writer"
"""The attribute that holds the token of the running server, or True in a placeholder."""
_SUPERSEDED: Final = "the cluster's data were reset or changed by another server; start again"

log = logging.getLogger("kittiwake")


class SupersededError(KittiwakeError):
    """The cluster's records are no longer the ones that this server loaded."""


class Storage:
    """Reads and writes the records. `open_storage` creates it."""

    def __init__(self, connect: Connect) -> None:
        self.connect = connect
        self.writer = connect("", durable=True, check=self._check_token)
        self.token = secrets.token_hex(8)
        self.has_stored_token = False
        self._is_superseded = False
        self._verified_reconnections = 0  # the writer's count of reconnections at the last check of the token
        self._verifying = asyncio.Lock()
        self._last_us = 0

    def now_us(self) -> int:
        """Return the Unix time. It increases with every call, so that it also orders the records."""
        self._last_us = max(self._last_us + 1, time.time_ns() // 1000)
        return self._last_us

    async def load(self, attribute: str) -> list[str]:
        """Return the value of `attribute` in each record that has it. Other clients' publications are ignored."""
        while True:
            async with self.connect(f"/load-{secrets.token_hex(4)}") as client:
                records = await (await client.subscribe(f"{attribute} is string", initial="valid")).caught_up()
                if not client.reconnections:  # otherwise a record may have been missed or repeated
                    break
        own = [str(one.attributes[attribute]) for one in records if one.publisher == self.writer.client_id]
        if len(own) < len(records):
            log.warning("ignoring %d publications with %s from other clients", len(records) - len(own), attribute)
        return own

    async def verify(self) -> None:
        """Check that this server is still the writer. Raises SupersededError, or ConnectionLostError."""
        if self._is_superseded:
            raise SupersededError(_SUPERSEDED)
        if self.writer.closed:
            try:
                await self.writer  # raises the error that has closed it
            except ConnectionLostError as error:
                if error.code == "taken_over":
                    raise SupersededError("another `kittiwake ngsi` has taken over") from error
                raise
        while self._verified_reconnections != self.writer.reconnections:
            async with self._verifying:
                count = self.writer.reconnections
                if self._verified_reconnections != count:
                    await self._check_token()
                self._verified_reconnections = count

    async def _check_token(self) -> None:
        if self.has_stored_token and await self.load(WRITER) != [self.token]:
            self._is_superseded = True
            raise SupersededError(_SUPERSEDED)

    async def put(self, key: str, attributes: Mapping[str, Any], valid_for: float = math.inf, user: str = "") -> None:
        """Store a record in the user's share, and return when it is on disk and in the queues of its subscribers."""
        attributes = {**attributes, NGSI_USER: user} if user else attributes
        try:
            await self.writer.publish(attributes, key=key, valid_for=valid_for)
        except RejectedError as error:
            code = "RequestEntityTooLarge" if error.sequence is None else "ServiceUnavailable"
            raise NgsiError(f"the cluster cannot store this: {error.reason}", code) from error

    async def reserve(self, key: str, valid_for: float, user: str) -> None:
        """Store a placeholder for a new record, or raise NgsiError at the limit for retained messages.

        The cluster delivers a publication even if it cannot retain it, but accepts a replacement at that limit.
        """
        await self.put(key, {WRITER: True}, valid_for, user)

    async def delete(self, key: str) -> None:
        await self.writer.unpublish(key=key)


@contextlib.asynccontextmanager
async def open_storage(connect: Connect) -> AsyncIterator[Storage]:
    """Become the only writer. The token follows the predecessor's last publications, so a later load sees those."""
    storage = Storage(connect)
    async with storage.writer:
        await storage.put("ngsi#writer", {WRITER: storage.token})
        storage.has_stored_token = True
        yield storage
