"""A durable client against the real broker: whatever the program has not finished or unsubscribed comes again.

The model records which readings each filter still owes the program. Every example ends by reading all that is left,
in the same run or after a crash.
"""

import asyncio
import contextlib
from unittest import mock

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from cluster.client import streams
from cluster.client.core import unread
from cluster.errors import ConnectionLostError
from cluster.testing import LocalCluster
from tests.properties.stateful import SETTINGS
from tests.support.cluster.durable import HOME, durable
from tests.support.cluster.faults import cut
from tests.support.cluster.invariants import check_positions
from tests.support.conversation import simulated_runner
from tests.support.waiting import deadline

WIDE = "*"
STREAMS = ("a", "b", "cd")
"""Each letter is a filter, `exists a`. Two letters are a stream of `subscribe_many`."""
QUIET_S = 0.004
PICK = st.integers(0, 3)
USAGE = st.sampled_from(["block", "bare", "keep"])


def text_of(letter):
    return f"exists {letter} then lifetime 1h"


class DurableProgram(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = contextlib.ExitStack()
        self.owed = {letter: set() for letter in "abcd"}
        self.matching = set()  # the filters that are subscribed, in a stream that has not ended
        self.letters = {}  # by subscription id
        self.streams = {}
        self.usages = {}
        self.handed = {}  # by stream: what the program has received, and neither finished nor refused
        self.published = 0
        self.client = None

    @initialize(
        is_manual=st.booleans(),
        window=st.sampled_from([64, 4]),
        first=st.sampled_from(STREAMS),
        usage=USAGE,
        has_read=st.booleans(),
        crashes=st.booleans(),
    )
    def start(self, is_manual, window, first, usage, has_read, crashes):
        self.is_manual, self.window, self.crashes = is_manual, window, crashes
        self.stack.enter_context(mock.patch.object(streams, "ENDED_IDLE_S", 3600))
        self.stack.enter_context(mock.patch.object(unread, "LONG_LOOKS", unread.QUIET_LOOKS))
        self.local = LocalCluster()
        self.loop = self.stack.enter_context(simulated_runner()).get_loop()
        self.run(self.local.__aenter__())
        self.stack.callback(lambda: self.run(self.local.__aexit__(None, None, None)))
        self.publisher = self.run(self.local.connect("roof"))
        self._connect()
        self.subscribe(first, usage)
        self.publish(["abcd"] * 3)
        if has_read:
            self._read(first, 100)

    def run(self, awaitable):
        async def bounded():
            async with deadline():
                return await awaitable

        return self.loop.run_until_complete(bounded())

    def _connect(self):
        self.client = self.run(durable(self.local, manual_ack=self.is_manual, receive_window=self.window))

    def _call(self, function, *arguments):
        async def call():
            return function(*arguments)

        return self.run(call())

    def _pick(self, index):
        return sorted(self.streams)[index % len(self.streams)]

    def _letters_of(self, notification):
        return {self.letters[id] for id in notification.subscription_ids if id in self.letters}

    def _finish(self, notification, letters):
        for letter in letters:
            self.owed[letter].discard(notification.attributes["n"])

    def _advance(self, name):
        """Record that the program has moved on from what this stream returned last."""
        for one in () if self.is_manual else self.handed.pop(name, ()):
            busy = "".join(other for other, handed in self.handed.items() if one in handed)
            self._finish(one, self._letters_of(one) - set(busy) if name == WIDE else self._letters_of(one) & set(name))

    @rule(name=st.sampled_from(STREAMS), usage=USAGE)
    def subscribe(self, name, usage):
        if name in self.streams:
            return
        held = {self.letters[id] for id in self.client.held}
        for letter in set(name) - held:
            assert not self.owed[letter], f"the subscription {letter} is gone with {self.owed[letter]}"
        if held.isdisjoint(name):
            self.matching |= set(name)
        if len(name) == 1:
            stream = self.run(self.client.subscribe(text_of(name), keep=usage == "keep"))
            self.letters[stream.id] = name
        else:
            stream = self.run(self.client.subscribe_many(map(text_of, name), keep=usage == "keep"))
            self.letters |= zip(stream.ids, name, strict=True)
        self.streams[name] = self.run(stream.__aenter__()) if usage == "block" else stream
        self.usages[name] = usage

    @rule()
    def notifications(self):
        if WIDE not in self.streams:
            self.streams[WIDE] = self._call(self.client.notifications)

    @rule(readings=st.lists(st.sampled_from(["abcd", "a", "b", "c", "d", "ad"]), min_size=1, max_size=4))
    def publish(self, readings):
        numbered = list(enumerate(readings, self.published))
        self.published += len(readings)
        self.run(self.publisher.publish_many([{"n": n} | dict.fromkeys(letters, 1) for n, letters in numbered]))
        for n, letters in numbered:
            for letter in self.matching.intersection(letters):
                self.owed[letter].add(n)

    @precondition(lambda self: self.streams)
    @rule(index=PICK, limit=st.sampled_from([1, 2, 100]))
    def read(self, index, limit):
        self._read(self._pick(index), limit)

    def _read(self, name, limit):
        self._advance(name)
        try:
            taken = self.run(asyncio.wait_for(self.streams[name].take(limit), QUIET_S))
        except TimeoutError:
            return []
        self.handed.setdefault(name, []).extend(taken)
        return taken

    @precondition(lambda self: any(self.handed.values()))
    @rule(index=PICK, refuses=st.booleans())
    def acknowledge(self, index, refuses):
        handed = [(name, one) for name, several in self.handed.items() for one in several]
        name, one = handed[index % len(handed)]
        self.handed[name].remove(one)
        self.run(one.refuse(free_slot=one.position % 2 == 0) if refuses else one.ack())
        if not refuses:
            self._finish(one, self._letters_of(one))

    @precondition(lambda self: self.streams)
    @rule(index=PICK)
    def fail(self, index):
        name = self._pick(index)
        self.handed.pop(name, None)
        self.run(self.streams.pop(name).__aexit__(LookupError, LookupError(), None))

    @precondition(lambda self: self.streams)
    @rule(index=PICK)
    def close(self, index):
        name = self._pick(index)
        keeps = self.usages.get(name) == "keep"
        if not keeps:
            self._advance(name)
        self.handed.pop(name, None)
        self.run(self.streams.pop(name).close())
        for letter in "" if keeps else name.strip(WIDE):
            self.matching.discard(letter)
            self.owed[letter].clear()

    @rule(index=PICK)
    def pause(self, index):
        """Set an inbox aside as unread. The broker's reply is still due at the next step."""
        protocol = self.client._protocol
        inboxes = [one for one in protocol.delivery.inboxes if one.queue and not one.aside]
        if inboxes and protocol.sets_aside and WIDE not in self.streams:
            protocol._send_set_aside([inboxes[index % len(inboxes)]])

    @precondition(lambda self: self.matching)
    @rule(index=PICK)
    def end(self, index):
        """Let a subscription's lifetime run out now."""
        letter = sorted(self.matching)[index % len(self.matching)]
        self.matching -= set(next(name for name in STREAMS if letter in name))
        lifetimes = self.local._assembly.roles[HOME].machine.parts.rule_runner.lifetimes
        for _, _, lifetime in list(lifetimes._heap):
            if self.letters.get(lifetime.number) == letter and lifetimes._is_current(lifetime):
                lifetimes._schedule(lifetime, 0)
        while lifetimes.next_expiry_us() <= 0:
            self.wait(0.01)

    @rule(seconds=st.sampled_from([QUIET_S, 0.3]))
    def wait(self, seconds):
        self.run(asyncio.sleep(seconds))

    @rule()
    def reconnect(self):
        if self.client.connected:
            self._call(cut, self.local, self.client)
            self.wait(QUIET_S)

    @rule()
    def restart(self):
        self._call(self.client._connection.stop, ConnectionLostError("killed"))
        self.streams.clear()
        self.handed.clear()
        self._connect()

    def teardown(self):
        with self.stack:
            if self.client is not None:
                self._read_the_rest()

    def _read_the_rest(self):
        if self.crashes:
            self.restart()
        for handed in self.handed.values() if self.is_manual else ():
            for one in handed:
                self.run(one.refuse(free_slot=one.position % 2 == 0))
        while self.streams:
            self.fail(0)
        for name in STREAMS:
            if any(self.owed[letter] for letter in name) or set(name) & set(map(self.letters.get, self.client.held)):
                self.subscribe(name, "block")
        for _ in range(100):
            for name in self.streams:
                while taken := self._read(name, 100):
                    for one in taken if self.is_manual else ():
                        self.run(one.ack())
                        self._finish(one, self._letters_of(one))
            if not any(self.owed.values()):
                break
            self.wait(0.2)
        assert not any(self.owed.values()), f"these never come again: {self.owed}"
        check_positions(self.client._protocol.delivery.positions)


TestDurableProgram = DurableProgram.TestCase
TestDurableProgram.settings = settings(SETTINGS, stateful_step_count=20)
