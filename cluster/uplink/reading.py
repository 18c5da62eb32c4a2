"""A reading on its way through an uplink, and the interface of the privacy rules that apply to it."""

from typing import Any, Protocol

import msgspec

from cluster.language.normal import NormalForm
from cluster.messages import Definition
from cluster.wire.content import Content


class Place(msgspec.Struct, array_like=True, gc=False):
    """A reading's position in its split message (`originals.py`)."""

    message: bytes
    """A digest that identifies the message."""
    index: int
    count: int  # the number of readings in the message
    payload: bytes = b""
    """The original payload, which only the first reading has, with its content type."""
    content_type: str | None = None
    is_private: bool = False
    """Whether the privacy rule `never` withheld a reading of the message when it arrived."""


class Reading(msgspec.Struct, array_like=True, gc=False):
    """A publication with everything that travels beside its attributes. The outbox stores the fields by position."""

    attributes: dict[str, Any]
    """The attributes that filters see. An MQTT message's topic is the attribute `topic`."""
    content: Content | None = None
    """An MQTT message's raw payload and properties. With None, MQTT subscribers get the attributes as JSON."""
    key: str = ""
    """The replacing key. A retained MQTT message has its topic as the key."""
    valid_for_ms: int = 0
    """How long after `time_us` the reading is retained: 0 for not at all, or UNTIL_UNPUBLISHED."""
    publisher: str = ""
    """The client id of the publisher, or "" if it must not leave."""
    time_us: int = 0
    """When the first broker accepted the reading, in Unix microseconds, corrected for a wrong clock."""
    instance: int = 0  # with `publisher` and `sequence`, identifies the publication at the source
    sequence: int = 0
    time_error_s: int = 0
    """By how much `time_us` may be wrong, if the clock could not be corrected."""
    is_notice: bool = False
    """Whether this only reports that a retained reading was withdrawn, and is no reading of its own."""
    computed_by: tuple[Definition, ...] = ()
    """For a condition's result, that condition and those that it consumes, as they were defined at the time."""
    summary_of: tuple[str, str] | None = None
    """For a summary: the id of its report, and the fingerprint of the privacy rules that its readings have passed."""
    place: Place | None = None
    """For a reading of a split message whose original may cross with it."""

    @property
    def is_withdrawal(self) -> bool:
        """Whether the reading removes the retained reading under its key, as an empty retained MQTT message does."""
        return bool(self.key) and not self.valid_for_ms

    @property
    def stored_key(self) -> str:
        """The key of the reading in the outbox. A retained message without a key gets one that no other has."""
        if self.key or not self.valid_for_ms:
            return self.key
        return f"\x01{self.instance} {self.sequence} {self.publisher}"


class Leaves(msgspec.Struct, gc=False):
    """The privacy rules let a reading leave in this form."""

    reading: Reading
    not_before_us: int = 0
    """The Unix time before which it must not be sent, because its arrival would reveal a coarsened time."""


class Withheld(msgspec.Struct, frozen=True, gc=False):
    """The privacy rules keep a reading on the site."""

    rule: str
    """A short label for the counters, such as `never` or `unknown`."""


class PrivacyRules(Protocol):
    """What an uplink needs of the owner's privacy rules."""

    hold_us: int
    """The longest time for which the rules hold a reading back."""
    fingerprint: str
    """Differs between different rules, and is the same after a restart."""

    def apply(self, reading: Reading) -> Leaves | Withheld:
        """Return what may leave of a reading. The reading is the caller's copy, and may be changed in place."""

    def keeps_message(self, reading: Reading) -> bool:
        """Return whether a reading keeps the other readings of its split message on the site too."""

    def local_filter(self, interest: NormalForm) -> NormalForm:
        """Return a filter that holds for every raw reading which satisfies `interest` after `apply`."""


class NoPrivacyRules:
    """Lets every reading leave unchanged."""

    hold_us = 0
    fingerprint = ""

    def apply(self, reading: Reading) -> Leaves:
        return Leaves(reading)

    def keeps_message(self, reading: Reading) -> bool:
        return False

    def local_filter(self, interest: NormalForm) -> NormalForm:
        return interest
