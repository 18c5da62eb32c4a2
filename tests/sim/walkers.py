"""Simulated programs that keep changing the context (the values of the `$names` in their filters), and their checks.

    one context   a publication reaches exactly the subscriptions that match under one context that may have applied
                  while it was in flight. The first two filters are complementary, so mixing two contexts makes a
                  publication reach both or neither
    valid         once idle, the third subscription has received every matching valid publication exactly once

The oracle substitutes the values into the filter text and shares no code with the product's templates.
"""

from dataclasses import dataclass
from string import Template
from typing import Any

from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Notification
from cluster.client.core.requests import Request
from cluster.wire.frames import UNTIL_UNPUBLISHED
from tests.sim.checker import is_true
from tests.sim.client import NEVER, Publication, Session, require
from tests.sim.program import Program

FILTERS = ("a > $limit", "not a > $limit", "near(a, b, $place, 4, 300000)")
"""Filters by subscription number. `a` serves as latitude; a step of one degree stays within the slack."""
VALID = 2


@dataclass
class AskedContext:
    """A requested context: its values, and the stamps of the request and its confirmation."""

    values: dict[str, Any]
    sent: int
    done: int = NEVER

    def matching(self, publication: Publication) -> set[int]:
        """Return the subscriptions that match under these values."""
        texts = [Template(text).substitute(self.values) for text in FILTERS] if self.values else []
        return {number for number, text in enumerate(texts) if is_true(text, publication)}


class Walker(Program):
    """A program that changes its context. `given` records its valid publications, and `repeated` any duplicates."""

    def __init__(self, *arguments: Any, former: Any = None, **options: Any) -> None:
        super().__init__(*arguments, former=former, **options)
        self.contexts: list[AskedContext] = [AskedContext({}, 0, 0)] if former is None else former.contexts
        self.given: set[int] = set() if former is None else former.given
        self.repeated: list[int] = []
        self._changes: dict[Request, AskedContext] = {}

    def walk(self) -> None:
        """Open any missing subscriptions and request a new context."""
        rng, requests = self._world.rng, self.protocol.requests
        if self.protocol.welcome is None:
            return
        values = {"limit": rng.choice((1, 7)), "place": rng.randint(0, 8)}
        if (last := self.contexts[-1].values) and rng.random() < 0.3:
            values = last | {"place": last["place"] + rng.choice((-1, 1))}
        self.contexts.append(AskedContext(values, self._world.note(f"{self.name} asks for the context {values}")))
        self._changes[requests.set_context(values)] = self.contexts[-1]
        for number in range(requests.open_count, len(FILTERS)):
            inbox = self._inbox_of[number] = Inbox()
            self.inboxes[inbox] = 0
            self.protocol.delivery.open(number, inbox, valid=number == VALID)
            self.protocol.delivery.follow_context(number)
            self._ask(requests.open(FILTERS[number], "block", valid=number == VALID), FILTERS[number])
        self.write()

    def _answered(self, request: Request) -> None:
        context = self._changes.pop(request, None)
        if context is not None:
            require(request.error is None, f"{self.name}: {context.values}: {request.error}")
            context.done = self._world.note(f"{self.name} has the context {context.values}")
        super()._answered(request)

    def _note_arrival(self, one: Notification) -> None:
        if not one.initial:
            super()._note_arrival(one)
            return
        publication = self._world.resolve(one.publisher, one.payload)
        self._world.note(f"{self.name} is given #{publication.number}")
        is_wanted = any(VALID in context.matching(publication) for context in self.contexts)
        require(is_wanted, f"{self.name} is given #{publication.number}, which never matched")
        if self._has_had(publication) and not one.redelivered:
            self.repeated.append(publication.number)
        self.given.add(publication.number)

    def _has_had(self, publication: Publication) -> bool:
        live = (session.received.get(publication.number) for session in self.sessions)
        return publication.number in self.given or any(one is not None and VALID in one.numbers for one in live)

    def settle(self) -> bool:
        """Consume all notifications; return whether the program is idle and no context change is pending."""
        return super().settle() and not self._changes

    def check(self, publications: list[Publication], *, is_calm: bool) -> None:
        """Raise Violation if a guarantee was broken. `is_calm` means that the run had no scaling or recovery."""
        require(not self.repeated or (self.durable and not is_calm), f"{self.name} was given {self.repeated} again")
        last = AskedContext(self.protocol.requests.context, 0)
        for one in publications:
            if one.attributes is None or one.sent == NEVER:
                continue
            for session in self.sessions:
                self._check_live(session, one)
            is_valid = one.valid_for_ms == UNTIL_UNPUBLISHED and one.withdrawal == NEVER != one.acknowledged
            # A publication lost in a crash before its acknowledgement is unavailable until it is retransmitted.
            is_valid = is_valid and (is_calm or one.transmissions == 1)
            if is_valid and self.protocol.requests.knows(VALID) and not self.ended and self._is_permitted(one):
                require(self._has_had(one) or VALID not in last.matching(one), f"{self.name} lacks valid #{one.number}")

    def _is_permitted(self, one: Publication) -> bool:
        """Return whether every receive permission that the user has had allows the publication."""
        return all(_permits(permit.filter, one) for permit in self.permits)

    def _check_live(self, session: Session, one: Publication) -> None:
        received = session.received.get(one.number)
        got = set(received.numbers) if received else set()
        if received and self.permits:
            permits = _in_force(self.permits, one.sent, received.stamp)
            require(any(_permits(permit.filter, one) for permit in permits), f"{self.name} may not get #{one.number}")
        owed = set()
        if self._is_permitted(one) and (received or session.ended == NEVER != one.acknowledged):
            owed = {
                at
                for at, states in session.histories.items()
                if states[-1].filter and NEVER < states[-1].done < one.sent
            }
        if one.number in self.given:
            owed.discard(VALID)
        contexts = _in_force(self.contexts, one.sent, received.stamp if received else one.acknowledged)
        possible = [context.matching(one) for context in contexts]
        require(
            not (got or owed) or any(expected & owed <= got <= expected for expected in possible),
            f"{self.name} has #{one.number} {one.attributes} for {sorted(got)}; its contexts give {possible}",
        )


def _permits(receives: str | None, one: Publication) -> bool:
    return receives is None or receives == "all" or is_true(receives, one)


def _in_force(history: list[Any], first: int, last: int) -> list[Any]:
    """Return the contexts or permissions that may have been in force at some time between two stamps."""
    begin = max((at for at, one in enumerate(history) if NEVER < one.done < first), default=0)
    return [one for one in history[begin:] if one.sent < last]
