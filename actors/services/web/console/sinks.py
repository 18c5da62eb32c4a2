"""The console's Sinks screen: each sink's state, backlog and dead letters, and the requests to test and to resend."""

import asyncio
import time
from collections import defaultdict
from typing import Final

import msgspec

from actors.broker.clients.dead_letters import letters_of, obstacles_in, resend_letters
from actors.services.sinks.example import EXAMPLE, send_example
from actors.services.sinks.supervisor import sinks_in_use
from actors.services.web.console.access import Caller, Forbidden
from actors.services.web.console.publications import SeenPublication
from actors.services.web.console.requests import Body, Name, Route
from actors.services.web.console.watch import ClusterWatch
from cluster.client.core.attributes import AttributePacker
from cluster.config import Config
from cluster.config.sinks import sink_of
from cluster.errors import KittiwakeError, RejectedError
from cluster.messages.documents import Document
from cluster.wire.content import take_content
from cluster.wire.dead_letters import Letter

LETTERS_SHOWN: Final = 5
LETTERS_KEPT_S = 2.0
TEST_S = 20.0
"""Time limit for a test. It is shorter than the page's, so that the page can show the reason."""


class SinkName(Body):
    name: Name


class SinksScreen:
    def __init__(self, config: Config, watch: ClusterWatch) -> None:
        self._config = config
        self._watch = watch
        self._reading_s = 0.0
        """How long it last took to read the dead letters."""
        self._resending = asyncio.Lock()
        self.routes = {
            "sinks": Route(self._list),
            "sink-test": Route(self._test, SinkName, changes=True),
            "sink-resend": Route(self._resend, SinkName, changes=True),
        }

    async def _list(self, caller: Caller, _: Body) -> Document:
        if not (sinks := await self._watch.sinks()):
            return {"sinks": []}
        # The files can be large, so reading them may take only a twentieth of the time.
        keep_s = max(LETTERS_KEPT_S, 20 * self._reading_s)
        letters = await self._watch.answers.get("letters", lambda: asyncio.to_thread(self._read_letters), keep_s)
        return {"sinks": [one | letters.get(one["name"], {"unsent": 0, "letters": []}) for one in sinks]}

    def _read_letters(self) -> dict[str | None, Document]:
        """Return the number of each sink's dead letters that have not been resent, and the newest ones. Blocks."""
        begun_s = time.thread_time()
        by_sink: defaultdict[str | None, list[Letter]] = defaultdict(list)
        for line in letters_of(self._config):
            try:
                letter = msgspec.json.decode(line, type=Letter)
            except msgspec.DecodeError:
                continue  # it names no sink; `kittiwake dead-letters list` prints it
            by_sink[sink_of(letter.client_id)].append(letter)
        self._reading_s = time.thread_time() - begun_s
        return {
            name: {"unsent": len(own), "letters": [_shown(one) for one in reversed(own[-LETTERS_SHOWN:])]}
            for name, own in by_sink.items()
        }

    async def _test(self, caller: Caller, body: SinkName) -> Document:
        await self._check(caller, body.name)
        settings = (await asyncio.to_thread(sinks_in_use, self._config)).get(body.name)
        if settings is None:
            raise RejectedError(f"the sink {body.name!r} has just been removed")
        try:
            async with asyncio.timeout(TEST_S):
                payload = AttributePacker().pack(msgspec.json.decode(EXAMPLE))
                return {"text": await send_example(self._config, body.name, settings, payload)}
        except TimeoutError:
            raise KittiwakeError(f"the destination has not answered within {TEST_S:g} s") from None

    async def _resend(self, caller: Caller, body: SinkName) -> Document:
        await self._check(caller, body.name)
        async with self._resending:  # two operators at once would send each letter twice
            try:
                lines = await asyncio.to_thread(list, letters_of(self._config, sink=body.name))
                outcomes = await resend_letters(self._watch.admin(), lines)
            finally:
                self._watch.answers.discard("letters")
        return {"resent": outcomes["resent"], "obstacles": obstacles_in(outcomes)}

    async def _check(self, caller: Caller, name: str) -> None:
        if not caller.may_operate:
            raise Forbidden("this sends data to a destination, so it needs a role with `publish: all`")
        if name not in (await self._watch.status()).get("sinks", {}):
            raise RejectedError(f"there is no sink {name!r}")


def _shown(letter: Letter) -> Document:
    attributes = {name: value for name, value in letter.attributes.items() if value is not None}
    take_content(attributes)
    publication = SeenPublication(attributes, letter.publisher, letter.sequence, letter.time_us)
    return publication.shown() | {"reason": letter.error or letter.reason}
