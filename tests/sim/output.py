"""Checks the invariants of the matched output, which must hold after any crash.

- Each row is a well-formed, unmodified publication from a client, and no publication has two rows.
- A row lists only subscriptions that may have matched, and at least one unless all publications are written.
- A publication that was delivered live, or was certain to match, has a row that lists a subscription.
- If all publications are written, each one that was acknowledged and not rejected has a row.
- Within a slot, each publisher's rows are in publication order.
- A publication's row, if any, is on disk before the publication is acknowledged as `stored`.
"""

from cluster.messages import client_key
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.testing.matched_disk import MatchedDisk
from tests.sim import checker
from tests.sim.client import Client, Publication, Session, require
from tests.support.cluster.contents import matched_rows, unmarked

Name = tuple[str, int, int]


def name_of(publication: Publication) -> Name:
    """Return a publication's unique id: (client id, instance, sequence number)."""
    return publication.publisher.client_id, publication.publisher.instance, publication.sequence


def check_stored(disk: MatchedDisk, publication: Publication) -> None:
    """Check that a publication just acknowledged as `stored` has its row on disk, if it needs one."""
    if not publication.stored:
        return
    name = name_of(publication)
    for slot, log in disk.slots.items():
        for row in log.rows[log.durable :]:
            found = row.run.publisher, row.run.instance, row.sequence
            require(found != name, f"#{publication.number} is acknowledged as stored, its row in slot {slot} is not")


def check_output(
    disk: MatchedDisk, clients: list[Client], publications: list[Publication], now: int, *, everything: bool
) -> None:
    """Check all rows of the matched output once the cluster is idle. Raises Violation."""
    known = {name_of(one): one for one in publications}
    sessions: dict[int, Session] = {
        client_key(one.connection_point, one.number): one for client in clients for one in client.sessions
    }
    written: dict[Name, tuple[int, int]] = {}
    matched: set[Name] = set()
    last: dict[tuple[int, str, int], int] = {}
    for slot, offset, row in matched_rows(disk):
        name = row.run.publisher, row.run.instance, row.sequence
        publication = known.get(name)
        is_known = publication is not None and unmarked(row.payload) == publication.packed
        require(is_known, f"row {slot}/{offset}: {name}, unknown")
        assert publication is not None, "for the type checker"
        label = f"#{publication.number}"
        require(publication.attributes is not None, f"row {slot}/{offset}: {label}, which is refused")
        require(name not in written, f"{label} is written twice: {written.get(name)} and {(slot, offset)}")
        written[name] = slot, offset
        before = last.get((slot, *name[:2]), 0)
        require(before < row.sequence, f"row {slot}/{offset}: {label}, {row.sequence} of its publisher after {before}")
        last[slot, row.run.publisher, row.run.instance] = row.sequence
        if row.subscriptions():
            matched.add(name)
        require(everything or name in matched, f"row {slot}/{offset}: {label}, which matches nothing")
        for subscription in row.subscriptions():
            session = sessions.get(subscription >> SUBSCRIPTION_BITS)
            number = subscription & ((1 << SUBSCRIPTION_BITS) - 1)
            if session is not None:
                right = checker.allowed(session, number, publication, now)
                require(right, f"row {slot}/{offset}: {label} matches {number} of {session.name()}, and does not")
    for client in clients:
        for session in client.sessions:
            for received in session.received.values():
                one = received.publication
                require(
                    name_of(one) in matched, f"#{one.number} came to {session.name()} and is not written as matched"
                )
            if session.ended != checker.NEVER:
                continue
            for one in publications:
                certain = checker.required_numbers(session, one, now)
                require(not certain or name_of(one) in matched, f"#{one.number} is not written, {certain} match")
    if everything:
        for one in publications:
            accepted = one.acknowledged != checker.NEVER and not one.rejected
            require(not accepted or name_of(one) in written, f"#{one.number} is acknowledged and not written")
