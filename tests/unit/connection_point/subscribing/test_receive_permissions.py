"""Receive permissions are combined with a subscriber's filters, and can change during delivery."""

import json
import random
from typing import Any

import msgspec
import pytest

from cluster.config import Config
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.guard import CLOCKS_US, Guard
from cluster.connection_point.subscribing.receive_permissions import NOTHING, RENEWED_AT_ONCE
from cluster.language import Filter, decode_normal, normal_matches, parse
from cluster.language.evaluate import evaluate
from cluster.language.json_form import json_of
from cluster.messages import (
    COORDINATOR_PEER,
    EXIT_POINT,
    Changed,
    ChangeSubscriptions,
    Delivered,
    Peer,
    Received,
    SubscriptionChange,
    Users,
    UsersInForce,
)
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.users.document import Limits, Role, User, UsersDocument, encode
from cluster.users.permission import Permission
from cluster.wire import columns, frames
from tests.support.cluster.connection_point import NOW_US, Edge, deliver, hello
from tests.support.rules.filters import near_values, random_attributes, random_tree

pack = msgspec.msgpack.encode

DISTRICT = "district == 3 and public == true"
HERE, ELSEWHERE = {"district": 3, "public": True}, {"district": 4, "public": True}


def users(version: int = 1, *, without: tuple[str, ...] = (), disabled: bool = False, **receive: str) -> Received:
    """Return a users update that restricts what `maria` may receive and lets the operator receive everything."""
    district = Role(receive=receive.get("maria", DISTRICT), limits=Limits(filter_ms_per_s=None))
    roles = {"operator": Role(publish="all", receive="all"), "district": district}
    everybody = {
        "maria": User(role="district", certificate="maria", disabled=disabled),
        "operator": User(role="operator", certificate="operator"),
    }
    known = {name: user for name, user in everybody.items() if name not in without}
    return Received(COORDINATOR_PEER, Users(version, encode(UsersDocument(roles, known))))


class Office(Edge):
    """A connection point with authentication enabled."""

    def __init__(self, **receive: str) -> None:
        super().__init__(Config())
        self.feed(users(**receive))
        self.to_peers()

    def enter(self, user: str = "maria", **changed: Any) -> int:
        """Log a user in."""
        connection = self.connect("192.0.2.1", user)
        self.say(connection, hello("/1", **changed))
        assert isinstance(self.heard(connection)[0], frames.Welcome)
        self.to_peers()
        return connection

    def changes(self) -> list[SubscriptionChange]:
        """Return the changes that were sent to the matchers since the last call."""
        return [
            change
            for _, message in self.to_peers()
            if isinstance(message, ChangeSubscriptions)
            for change in message.changes
        ]

    def confirm(self, changes: list[SubscriptionChange]) -> None:
        """Let the matchers confirm these changes."""
        self.feed(Received(Peer("access_point", 0), Changed([change.change for change in changes], 99)))

    def ask(self, connection: int, spelling: str, number: int = 0, policy: str = "block") -> SubscriptionChange:
        """Create a subscription and confirm it."""
        self.say(connection, frames.Subscribe(number, number, spelling, policy))
        (change,) = self.changes()
        self.confirm([change])
        assert self.heard(connection) == [frames.Done(number)]
        return change

    def notify(self, connection: int, sequence: int, attributes: dict[str, Any], taken_us: int = NOW_US) -> None:
        """Deliver a notification for the first subscription."""
        message = deliver((sequence, sequence, [(self.session_number(connection), [0])]), payload=pack(attributes))
        runs = [(publisher, instance, taken_us, token) for publisher, instance, _, token in message.runs]
        self.feed(Received(Peer(EXIT_POINT, 0), msgspec.structs.replace(message, runs=runs)))

    def seen(self, connection: int) -> list[int]:
        """Drain the connection point; return the sequences of the notifications written to the client."""
        self.drain()
        return [
            int.from_bytes(frame.sequence[at : at + 8], "little")
            for frame in self.heard(connection)
            if isinstance(frame, frames.Notify)
            for at in range(0, len(frame.sequence), 8)
        ]


def form_of(change: SubscriptionChange) -> Any:
    assert change.normal_form is not None, "closed"
    return decode_normal(change.normal_form)


# What a subscription gets ------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_whatever_a_client_asks_for_it_gets_what_its_permission_lets_through(seed: int) -> None:
    """Check 2,500 random filters per case (text or JSON, new or updated) against the reference evaluator."""
    rng = random.Random(seed)
    allowed = parse(("a != 1 or missing b", "a > 0 and b is not null", "not (a == 'a')", "c in (1, 'b', true)")[seed])
    office = Office(maria=allowed.text)
    connection = office.enter()
    matched = sent = 0
    for request in range(2500):
        tree = random_tree(rng, rng.randint(0, 2))
        spelling = json.dumps(json_of(tree)) if rng.random() < 0.3 else Filter(tree, ()).text
        office.say(connection, frames.Subscribe(request, rng.randrange(3), spelling, "block"))
        changes = office.changes()
        if not changes:
            (refused,) = office.heard(connection)
            assert isinstance(refused, frames.Refused)
            assert refused.code == "filter"
            continue
        office.confirm(changes)
        assert office.heard(connection) == [frames.Done(request)]
        office.drain()
        form = form_of(changes[0])
        for _ in range(3):
            attributes = near_values(form, rng) if rng.random() < 0.7 else random_attributes(rng)
            expected = evaluate(allowed.tree, attributes) is True and evaluate(tree, attributes) is True
            assert normal_matches(form, attributes) is expected, (spelling, attributes)
            matched += expected
        sent += 1
    assert sent > 1000
    assert matched > 100


@pytest.mark.parametrize("spelling", ["x == 1) or (x == 1", '{"any": [}', "district == 3) or (true"])
def test_a_text_that_would_leave_its_place_is_no_filter(spelling: str) -> None:
    office = Office()
    connection = office.enter()
    office.say(connection, frames.Subscribe(1, 0, spelling, "block"))
    (refused,) = office.heard(connection)
    assert isinstance(refused, frames.Refused)
    assert refused.code == "filter"
    assert office.changes() == []


def test_what_the_permission_excludes_is_refused_by_its_name() -> None:
    office = Office()
    connection = office.enter()
    office.say(connection, frames.Subscribe(1, 0, "district == 4", "block"))
    reason = f"never true: this user receives only {DISTRICT}"
    assert office.heard(connection) == [frames.Refused(1, "filter", reason, None, None)]


def test_what_is_too_large_only_with_the_permission_is_refused_by_its_name() -> None:
    office = Office(maria="a == 1 or b == 1 or c == 1")
    connection = office.enter()
    many = " or ".join(f"x{number} == 1" for number in range(60))
    assert len(parse(many).normal_form) == 60
    office.say(connection, frames.Subscribe(1, 0, many, "block"))
    (refused,) = office.heard(connection)
    assert isinstance(refused, frames.Refused)
    assert refused.reason.endswith("together with this user's permission")
    assert refused.limit == 128


# A permission that changes -----------------------------------------------------------------------------------------


def test_from_the_moment_of_a_change_nothing_else_is_written() -> None:
    """This covers both queued notifications and matches still made with the old filter."""
    office = Office(maria="public == true")
    connection = office.enter(receive_window=1)
    former = office.ask(connection, "exists district")
    office.notify(connection, 1, HERE)
    assert office.seen(connection) == [1]
    for sequence in (2, 3, 4, 5):
        office.notify(connection, sequence, HERE if sequence % 2 else ELSEWHERE)
    office.feed(users(2))
    office.drain()
    (change,) = office.changes()
    assert change.subscription == former.subscription
    assert normal_matches(form_of(change), HERE)
    assert not normal_matches(form_of(change), ELSEWHERE)
    for sequence in (6, 7):
        office.notify(connection, sequence, HERE if sequence % 2 else ELSEWHERE)
    office.confirm([change])
    for sequence in (8, 9):  # in flight when the matchers updated the subscription
        office.notify(connection, sequence, HERE if sequence % 2 else ELSEWHERE)
    written = []
    for consumed in (1, 2, 3, 4, 5):
        office.say(connection, frames.Consumed(consumed))
        written += office.seen(connection)
    assert written == [3, 5, 7, 9]


def test_the_change_is_in_force_when_the_matchers_have_confirmed_everything() -> None:
    office = Office(maria="public == true")
    connection = office.enter()
    for number in range(RENEWED_AT_ONCE + 2):
        office.ask(connection, f"x == {number}", number)
    office.feed(users(2))
    first, second = [], []
    office.drain()
    sent = office.to_peers()
    first = [change for _, message in sent if isinstance(message, ChangeSubscriptions) for change in message.changes]
    assert len(first) == RENEWED_AT_ONCE, "the others wait, as clients have requests as well"
    office.confirm(first)
    assert office.to_peers() == []
    office.drain()
    second = office.changes()
    assert len(second) == 2
    office.confirm(second[:1])
    assert office.to_peers() == []
    office.confirm(second[1:])
    assert office.to_peers() == [(COORDINATOR_PEER, UsersInForce(2))]


def test_what_is_taken_in_later_passes_untested(monkeypatch: pytest.MonkeyPatch) -> None:
    office = Office(maria="public == true")
    connection = office.enter()
    office.ask(connection, "exists district")
    office.feed(users(2))
    office.drain()
    office.confirm(office.changes())
    session = office.machine.parts.table.connections[connection].session
    assert session is not None
    assert session.guard is not None
    assert session.guard.until_us == NOW_US + CLOCKS_US
    monkeypatch.setattr(type(session.permission), "admits", lambda *_: pytest.fail("it is tested"))
    office.notify(connection, 1, HERE, taken_us=NOW_US + CLOCKS_US + 1)
    assert office.seen(connection) == [1]


def test_a_wider_permission_lets_more_through_from_here_on() -> None:
    office = Office()
    connection = office.enter()
    office.ask(connection, "exists district")
    office.feed(users(2, maria="all"))
    office.drain()
    (change,) = office.changes()
    assert form_of(change) == parse("exists district").normal_form
    office.notify(connection, 1, ELSEWHERE)
    assert office.seen(connection) == [1]


def test_a_subscription_of_which_nothing_is_left_stays_open() -> None:
    office = Office(maria="exists district")
    connection = office.enter()
    office.ask(connection, "district == 4")
    office.feed(users(2))
    office.drain()
    (change,) = office.changes()
    assert form_of(change) == NOTHING
    office.confirm([change])
    office.feed(users(3, maria="all"))
    office.drain()
    (change,) = office.changes()
    assert normal_matches(form_of(change), ELSEWHERE)
    office.notify(connection, 1, ELSEWHERE)
    assert office.seen(connection) == [1]


def test_where_filter_and_new_permission_are_too_large_together_the_guard_stays() -> None:
    office = Office(maria="all")
    connection = office.enter()
    many = " or ".join(f"x{number} == 1" for number in range(60))
    office.ask(connection, many)
    office.feed(users(2, maria="a == 1 or b == 1 or c == 1"))
    office.drain()
    office.confirm(office.changes())
    for sequence, attributes in enumerate(({"x1": 1}, {"x1": 1, "b": 1}), 1):
        office.notify(connection, sequence, attributes, taken_us=NOW_US + 2 * CLOCKS_US)
    assert office.seen(connection) == [2]


def test_a_filter_beyond_the_limits_of_its_role_goes_on() -> None:
    """A role's filter limits apply only to new subscriptions."""
    office = Office(maria="a == 1 or b == 1")
    connection = office.enter()
    many = " or ".join(f"x{number} == 1" for number in range(60))
    office.ask(connection, many)
    roles = {"district": Role(receive="all", limits=Limits(conjunctions=10))}
    everybody = {"maria": User(role="district", certificate="maria")}
    office.feed(Received(COORDINATOR_PEER, Users(2, encode(UsersDocument(roles, everybody)))))
    office.drain()
    (change,) = office.changes()
    assert form_of(change) == parse(many).normal_form


def test_a_filter_that_is_refused_by_now_keeps_its_normal_form(monkeypatch: pytest.MonkeyPatch) -> None:
    """A durable session may have been created under higher limits."""
    office = Office(maria="public == true")
    connection = office.enter()
    office.ask(connection, "exists district")
    limits = msgspec.structs.replace(office.machine.parts.receive_permissions.limits, text_bytes=3)
    monkeypatch.setattr(office.machine.parts.receive_permissions, "limits", limits)
    office.feed(users(2))
    office.drain()
    assert office.to_peers() == [(COORDINATOR_PEER, UsersInForce(2))]
    for sequence, attributes in enumerate((ELSEWHERE, HERE), 1):
        office.notify(connection, sequence, attributes, taken_us=NOW_US + 2 * CLOCKS_US)
    assert office.seen(connection) == [2]
    session = office.machine.parts.table.connections[connection].session
    assert session is not None
    form = office.machine.parts.receive_permissions.own_form(session, 0)
    assert form == session.subscriptions.held[0].normal_form, "for an operator who asks"


def test_who_is_not_concerned_notices_nothing() -> None:
    office = Office()
    maria, operator = office.enter(), office.enter("operator")
    office.ask(maria, "exists district")
    office.ask(operator, "exists district")
    office.feed(users(2, maria="district == 3"))
    office.drain()
    (change,) = office.changes()
    assert change.subscription >> SUBSCRIPTION_BITS == office.key(maria)
    session = office.machine.parts.table.connections[operator].session
    assert session is not None
    assert session.guard is None


def test_what_may_not_be_seen_replaces_nothing_that_may() -> None:
    """With latest_per_key a newer publication takes the place of an older one of the same key."""
    office = Office(maria="public == true")
    connection = office.enter(receive_window=1)
    office.ask(connection, "exists district", policy="latest_per_key(public)")
    office.notify(connection, 1, HERE)
    assert office.seen(connection) == [1]
    office.notify(connection, 2, HERE)
    office.drain()
    office.feed(users(2))
    office.notify(connection, 3, ELSEWHERE)
    office.drain()
    office.say(connection, frames.Consumed(1))
    assert office.seen(connection) == [2]


def test_publishers_do_not_wait_for_what_is_withheld() -> None:
    office = Office(maria="public == true")
    connection = office.enter()
    office.ask(connection, "exists district")
    office.feed(users(2))
    office.notify(connection, 1, ELSEWHERE)
    office.drain()
    assert (Peer(EXIT_POINT, 0), Delivered([1])) in office.to_peers()


@pytest.mark.parametrize("late", [False, True])
def test_a_subscription_that_is_being_closed_is_guarded_until_it_is(late: bool) -> None:
    """The matchers keep matching the old filter until they learn of the removal."""
    office = Office(maria="public == true")
    connection = office.enter()
    office.ask(connection, "exists district")
    closing = frames.Unsubscribe(9, 0)
    if late:
        office.feed(users(2))
        office.say(connection, closing)
        close = office.changes()
    else:
        office.say(connection, closing)
        close = office.changes()
        office.feed(users(2))
    office.drain()
    assert office.to_peers() == []
    office.notify(connection, 1, ELSEWHERE, taken_us=NOW_US + 2 * CLOCKS_US)
    assert office.seen(connection) == []
    office.confirm(close)
    assert (COORDINATOR_PEER, UsersInForce(2)) in office.to_peers()


def test_the_results_of_a_rule_are_withheld_except_for_its_end_notice() -> None:
    """The rule's state may include publications that the client is no longer allowed to see."""
    payloads = [pack({"count": 7}), pack({"code": "folding.parts"})]
    chunk = Chunk(
        [("", 0, NOW_US)],
        *(bytes(8), bytes(16), columns.pack(columns.UINT32, map(len, payloads))),
        *(columns.pack(columns.UINT32, [1, 1]), bytes(8), b"".join(payloads)),
        [
            frames.Facts(1, "report", None, NOW_US, None, None, False),
            frames.Facts(2, "ended", None, NOW_US, None, None, False),
        ],
    )
    guard = Guard(Permission("maria", "district", Role(receive=DISTRICT)))
    assert [one.what for one in guard.admitted(chunk).facts] == ["ended"]
