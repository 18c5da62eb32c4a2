"""Checks that the slices' messages can be passed by reference, as they are within one process.

The receiver then gets the very object that was sent, and all receivers of a broadcast get the same one. That equals a
lane only if the message is the same after encoding and decoding, down to its types, and if nobody ever changes it.
"""

import re

from cluster.messages import DATA_LAYERS, Message, Peer
from cluster.testing.assembly import Assembly
from cluster.wire.codec import decode_message, encode_message
from tests.sim.client import require


def _text_of(message: Message) -> str:
    """Return the message's repr, with the items of sets sorted, because their order depends on their history."""
    return re.sub(r"(?<=frozenset\(\{)[^}]*", lambda items: ", ".join(sorted(items[0].split(", "))), repr(message))


class CheckedAssembly(Assembly):
    """An assembly that keeps each message between two slices, with its encoding at the time of sending."""

    checks_messages = True

    def __init__(self, *arguments, **options) -> None:
        self._sent: dict[int, tuple[Peer, Message, bytes]] = {}
        super().__init__(*arguments, **options)

    def _put(self, sender: Peer, receiver: Peer, message: Message) -> None:
        if id(message) in self._sent:
            self._check(message)
        elif self.checks_messages and sender.layer in DATA_LAYERS and receiver.layer in DATA_LAYERS:
            body = encode_message(message)
            # `==` would take a memoryview or bytearray of a buffer for bytes.
            sent, decoded = _text_of(message), _text_of(decode_message(body))
            require(sent == decoded, f"{sender} sends {sent}, which a lane would turn into {decoded}")
            self._sent[id(message)] = sender, message, body
        super()._put(sender, receiver, message)

    def take(self, sender: Peer, receiver: Peer) -> Message:
        message = super().take(sender, receiver)
        if id(message) in self._sent:
            self._check(message)
        return message

    def check_sent(self) -> None:
        """Check that no message of the run has been changed, by its sender or by a receiver."""
        for _, message, _ in self._sent.values():
            self._check(message)

    def _check(self, message: Message) -> None:
        sender, _, body = self._sent[id(message)]
        if encode_message(message) != body:
            require(False, f"{sender} has sent {decode_message(body)}, which was then changed to {message}")
