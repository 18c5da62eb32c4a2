"""Checks replacing keys: each key has at most one valid publication, and it is the latest.

A `Write` is a publication or withdrawal under a key. It takes effect between its first transmission and its reply. Two
writes are therefore ordered if one was answered before the other was sent, or if the same client made both. A write
counts as *replaced* once a later write has been answered.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from tests.sim.client import NEVER, Client, Publication, Session, require

if TYPE_CHECKING:
    from tests.sim.world import World

KEYS = ("roof", "gate", "28")


@dataclass(eq=False)
class Write:
    """A publication or withdrawal under a key, with its request and reply stamps and its order within its client."""

    key: str
    sent: int
    done: int
    client: Client
    place: int
    publication: Publication | None = None


def writes(publications: list[Publication], clients: list[Client]) -> dict[str, list[Write]]:
    """Return all publications and withdrawals, grouped by replacing key."""
    found: dict[str, list[Write]] = {}
    for one in publications:
        if one.key and one.sent != NEVER and one.attributes is not None:
            write = Write(one.key, one.sent, one.acknowledged, one.publisher, one.sequence, one)
            found.setdefault(one.key, []).append(write)
    for client in clients:
        for key, sent, done in client.withdrawn_keys:
            found.setdefault(key, []).append(Write(key, sent, done, client, 0))
    return found


def _follows(later: Write, earlier: Write) -> bool:
    """Return whether `later` is known to have taken effect after `earlier`."""
    if later.client is earlier.client and later.place and earlier.place:
        return later.place > earlier.place
    return NEVER < earlier.done < later.sent


def _replaced(write: Write, others: list[Write], before: int) -> bool:
    return any(NEVER < other.done < before and _follows(other, write) for other in others if other is not write)


def check_served(session: Session, publications: list[Publication], clients: list[Client]) -> None:
    """Check that new subscriptions received no replaced publication, and no older one after a newer one.

    Raises Violation.
    """
    found = writes(publications, clients)
    for number, served in session.served.items():
        name = f"{session.name()}: subscription {number}"
        places = {given: place for place, given in enumerate(served.got)}
        for key, done in found.items():
            given = [write for write in done if write.publication and write.publication.number in places]
            for write in given:
                assert write.publication is not None, "for the type checker"
                label = f"{name} was given #{write.publication.number}"
                replaced = _replaced(write, done, served.opened.sent)
                require(not replaced, f"{label}, which had been replaced under {key!r}")
                for later in given:
                    assert later.publication is not None, "for the type checker"
                    early = places[later.publication.number] < places[write.publication.number]
                    wrong = early and _follows(later, write)
                    require(not wrong, f"{label} behind #{later.publication.number}, which has replaced it")


def may_be_replaced(one: Publication, found: dict[str, list[Write]], before: int) -> bool:
    """Return whether another write may have replaced the publication before the stamp `before`."""
    return any(
        write.publication is not one
        and write.sent < before
        and not (write.client is one.publisher and 0 < write.place < one.sequence)
        and not NEVER < write.done < one.sent
        for write in found.get(one.key, ())
    )


def check_rest(world: World) -> None:
    """Check that the idle cluster holds at most one valid publication per key. Raises Violation."""
    found = writes(world.publications, world.clients)
    held: dict[str, set[int]] = {}
    for peer in world.assembly.connection_points():
        store = world.connection_point(peer.slot).parts.retained.store
        for place, kept in store.entries(None, world.assembly.now_ms(peer)):
            require(kept.decided, f"{place} is undecided at {peer}")
            if kept.key:
                held.setdefault(kept.key, set()).add(world.resolve(place[0], kept.payload).number)
    now = world.trace.stamp + 1
    for key, numbers in held.items():
        require(len(numbers) == 1, f"under {key!r} these are valid: {sorted(numbers)}")
        (winner,) = (write for write in found[key] if write.publication and write.publication.number in numbers)
        require(not _replaced(winner, found[key], now), f"#{min(numbers)} is valid under {key!r}, and was replaced")
    for key, done in found.items():
        lasting = [
            write
            for write in done
            if write.publication is not None
            and write.done != NEVER
            and write.publication.withdrawal == NEVER
            and write.publication.valid_for_ms > 1 << 40
            and not may_be_replaced(write.publication, found, now)
        ]
        for write in lasting:
            assert write.publication is not None, "for the type checker"
            require(held.get(key) == {write.publication.number}, f"#{write.publication.number} is not valid: {held}")
