"""Requests the retained values again when an end has lost them, and skips those that were already forwarded.

    what has lost its state   how it shows
    the outbox                it is new, or the source's session is ahead of it (`source.py`)
    a Kittiwake destination   it has another `state_id`, or has lost the session of the opposite direction
    an MQTT destination       it has lost the link's session

The request stays on disk until the source confirms it, so a crash in between loses nothing. The source then replays all
its retained values. To skip the unchanged ones, the outbox stores a *fingerprint* of the last value under each key.
When the destination loses its state, the fingerprints are deleted, so that every value is forwarded again.

If a message was split into several readings, they are all forwarded under its key. It stays retained whole if its
original crosses (`originals.py`), and otherwise its last reading does.
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from cluster.mqtt.publishing import retained_key
from cluster.uplink.ends import Arrival, Destination, Source
from cluster.uplink.forms import TOPIC, Route
from cluster.uplink.originals import arrivals_of
from cluster.uplink.reading import Reading
from cluster.uplink.store import TAKEN_PREFIX, Numbered, OutboxStore, decode_entry
from cluster.wire.frames import UNTIL_UNPUBLISHED
from cluster.wire.split import PART, READINGS, is_further_part

DESTINATION = "destination"  # the name of this module's record in the store
_UNRETAINED = "live "
"""A mark in the record of a key. The record describes the last message forwarded under that key:

    "FINGERPRINT#SEQUENCE"    a retained value
    "live FINGERPRINT"        a message without the retain flag, which MQTT 3.1.1 shows only in a replay
    "live "                   a withdrawal
"""
_UNRETAINED_US, _WITHDRAWN_US = 30 * 86_400 * 1_000_000, 600 * 1_000_000  # how long the last two are kept


class RetainedValues:
    """Follows what the destination retains. `detect_loss` and `record_arrivals` need a transaction."""

    def __init__(self, store: OutboxStore, route: Route, source: Source, destination: Destination) -> None:
        self._store, self._route, self._source, self._destination = store, route, source, destination
        saved = store.load(DESTINATION)
        self._saved = None if saved is None else msgspec.msgpack.decode(saved, type=tuple[str, bool])
        """The destination's id, or "" before the first login, and whether the source must deliver the values again."""
        is_new = store.load("state") is None
        self._uncommitted = self._saved or ("", is_new)  # what `_saved` becomes when the transaction is committed
        self._saved_id, source.owes_retained = self._uncommitted
        self._lacks_fingerprints = self._saved is None and not is_new  # the outbox is from an older version
        self._is_first_contact = not self._saved_id
        """Whether no connection to the destination has ended since the outbox has had fingerprints."""
        self._is_lost = False  # whether the destination has lost its values, and they are yet to be requested
        self._rebuilt_id = ""
        """The id of a rebuilt destination, until the opposite direction has reported the same loss."""

    def lose(self, state_id: str) -> None:
        """Record that the destination, which now has this id or an unknown one, has lost its retained values."""
        if self._is_first_contact:  # the loss came earlier, so the destination has whatever has a fingerprint
            self._source.request_retained()
            return
        is_rebuilt = bool(state_id) and (state_id != self._saved_id or state_id == self._rebuilt_id)
        self._is_lost |= not is_rebuilt  # `detect_loss` sees a changed id itself, and one loss must not count twice
        self._rebuilt_id = ""

    def detect_loss(self, numbered: Sequence[Numbered], running_us: int) -> None:
        """Notice a loss at the destination. The values that the outbox still has to send are not requested again."""
        if self._lacks_fingerprints:
            self._add_fingerprints(numbered, running_us)
        destination = self._destination
        self._is_first_contact &= destination.is_open or not self._saved_id
        current_id = (destination.state_id or "mqtt") if destination.is_open else self._saved_id
        if self._saved_id and (current_id != self._saved_id or destination.has_lost_session):
            self._is_lost, self._rebuilt_id = True, current_id
        if self._is_lost:
            # Otherwise a value that breaks the connection would return for ever if each break ends the session.
            unanswered = (one for one in numbered if one.sequence > destination.acknowledged)
            self._store.delete_fingerprints({decode_entry(one.entry).reading.stored_key for one in unanswered})
        self._uncommitted = current_id, self._is_lost or self._source.owes_retained
        if self._uncommitted != self._saved:
            self._store.save(DESTINATION, msgspec.msgpack.encode(self._uncommitted))

    def _add_fingerprints(self, numbered: Sequence[Numbered], running_us: int) -> None:
        """Record the values that wait in an older version's outbox, so that they are not forwarded twice."""
        entries, place = [one.entry for one in numbered if not one.is_replaced], 0
        while True:
            for entry in entries:
                if (reading := decode_entry(entry).reading).key:
                    self._record_if_new(reading, running_us)
            if not (rows := self._store.waiting(place, count=4096, limit_bytes=4 << 20)):
                return
            entries, place = [row.entry for row in rows if row.key is not None], rows[-1].place

    def committed(self) -> None:
        """Apply what `detect_loss` has decided, now that its transaction is on disk."""
        self._saved = self._uncommitted
        self._saved_id, _ = self._saved
        if self._is_lost:
            self._source.request_retained()
        self._is_lost = self._destination.has_lost_session = self._lacks_fingerprints = False

    def record_arrivals(self, arrivals: Sequence[Arrival], running_us: int) -> Iterator[Reading]:
        """Yield those of the source's arrivals that are to be stored, and record their fingerprints."""
        incoming, hides_retained = self._route.incoming, self._source.hides_retained
        for arrival in arrivals:
            reading = incoming(arrival)
            if not reading:
                continue
            recorded = reading
            if is_further_part(reading.attributes) and reading.content is not None and reading.content.retain:
                key = f"{reading.attributes.get(TOPIC)}#{reading.attributes[PART]}"  # a replay repeats it too
                recorded = replace(reading, key=key, valid_for_ms=UNTIL_UNPUBLISHED)
            may_be_retained = recorded.stored_key or hides_retained
            if may_be_retained and not self._record_if_new(recorded, running_us, arrival.is_replay):
                continue
            if READINGS not in reading.attributes:
                yield reading
                continue
            # Only a link from an MQTT broker gets a split message, which is new or known as a whole.
            yield from filter(None, map(incoming, arrivals_of(arrival)))

    def _record_if_new(self, reading: Reading, running_us: int, is_replay: bool = False) -> bool:
        """Return whether a reading must be forwarded, and if so, update the fingerprint of its key."""
        own_key = reading.stored_key or retained_key(reading.attributes[TOPIC])
        former = self._store.retained(key := TAKEN_PREFIX + own_key)
        is_unretained = former is None or former.startswith(_UNRETAINED)
        if not (reading.stored_key or is_unretained) and reading.content is not None and not reading.content.payload:
            # This is all that MQTT 3.1.1 shows of a withdrawal. If it was none, the next replay restores the value.
            reading.key = own_key
        if reading.is_withdrawal:
            # A removal notice may be overtaken by the key's next value, which must stay, or by the same withdrawal in
            # another form. Without a fingerprint, as after an upgrade, it withdraws whatever was forwarded.
            if reading.is_notice and reading.sequence and former and not former.startswith(self._identity(reading)):
                return False
            self._store.set_retained(key, _UNRETAINED, running_us + _WITHDRAWN_US)
            return True
        fingerprint = self._fingerprint(reading)
        if reading.stored_key:
            until_us = min(running_us + 1000 * reading.valid_for_ms, UNTIL_UNPUBLISHED)
            former_fingerprint, _, last_sequence = (former or "").removeprefix(_UNRETAINED).partition("#")
            # A replay repeats every reading of a split message, and the fingerprint is that of the last.
            last_reading = replace(reading, sequence=max(reading.sequence, int(last_sequence or 0)))
            is_known = former_fingerprint == self._fingerprint(last_reading)
            if is_known and (is_replay or reading.sequence):
                return False
            self._store.set_retained(key, f"{fingerprint}#{reading.sequence}", until_us)
        elif is_unretained:  # otherwise the next replay must replace the retained value
            self._store.set_retained(key, _UNRETAINED + fingerprint, running_us + _UNRETAINED_US)
        return True

    def _fingerprint(self, reading: Reading) -> str:
        # A restored broker may give a number out again, but hardly in the same microsecond.
        return f"{self._identity(reading)} {reading.time_us if reading.sequence else ''}"

    def _identity(self, reading: Reading) -> str:
        """Identify a publication by its number, or an MQTT broker's message, which has none, by its payload."""
        payload = b"" if reading.sequence or reading.content is None else reading.content.payload
        identity = reading.publisher, reading.instance, reading.sequence, self._route.prefix, self._route.removed_prefix
        return blake2b(repr(identity).encode() + payload, digest_size=12).hexdigest()
