"""Expensive filters are parsed by a worker without blocking other work, with the same result as inline parsing."""

import contextlib
import pickle
import queue

import pytest
from msgspec.structs import replace

from actors.broker.runtime.filter_worker import Worker
from bench.hostile.attacks import costly_filters
from cluster.config import Config
from cluster.connection_point.filters.filter_task import FilterTask
from cluster.language import FilterLimits
from cluster.language.normalise import Work
from cluster.messages import (
    COORDINATOR_PEER,
    ClientClosed,
    ConditionRequest,
    FilterParsed,
    ParseFilter,
    Received,
    Users,
)
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.permission import EVERYTHING_ALLOWED, Permission
from cluster.wire.frames import Define, Done, Goodbye, Refused, SetContext, Subscribe
from tests.support.cluster.connection_point import Edge
from tests.unit.connection_point.support import asked, edge_for, enter

WIDE = "district == 3 and " + " and ".join(f"(a{number} > 1 or b{number} < 2)" for number in range(6))
LONG = f"name == '{'x' * 500}'"
SHORT = "(a > 1 or b > 1 or c > 1 or d > 1 or e > 1 or f > 1) is not true"
TOO_WIDE = " and ".join(f"(a{number} > 1 or b{number} < 2)" for number in range(11))
RULE = " then when x > 1 per k"


@pytest.fixture
def edge():
    return with_worker(edge_for())


def with_worker(edge):
    """Attach a manually driven parsing worker to a connection point. `tasks` records the submitted work."""
    edge.machine.parts.filter_parsing.has_worker = True
    edge.tasks = []
    feed = edge.feed

    def feed_and_note(event):
        out = feed(event)
        edge.tasks += [one for one in out if isinstance(one, ParseFilter)]
        return out

    edge.feed = feed_and_note
    return edge


def piped(value):
    return pickle.loads(pickle.dumps(value))


def work(edge, *, fails=False):
    user, task = edge.tasks.pop(0)
    edge.feed(FilterParsed(user, None if fails else piped(piped(task).run())))
    settle(edge)


def settle(edge):
    for _ in range(20):
        edge.drain()
        edge.confirm_changes()


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("costly", [WIDE, LONG, SHORT], ids=["wide", "long", "short"])
def test_a_costly_filter_holds_up_its_own_client_alone(edge, costly, fails):
    connection, other = enter(edge), enter(edge, name="2")
    assert asked(edge, connection, costly, "a > 1") == []
    assert asked(edge, other, "a > 1", f"name == '{'x' * 200}'") == [Done(0), Done(1)]
    work(edge, fails=fails)
    assert (edge.heard(connection), edge.tasks) == ([Done(0), Done(1)], [])


def test_a_filter_that_waits_costs_nothing_in_the_rounds_of_others(edge, monkeypatch):
    connection = enter(edge)
    asked(edge, connection, WIDE)
    with monkeypatch.context() as patch:
        patch.setattr(
            "cluster.connection_point.endpoints.turns.decode_client_frame", lambda _: pytest.fail("it was tried again")
        )
        edge.drain()
    edge.pass_ms(100)
    work(edge)
    assert edge.heard(connection) == [Done(0)]


def test_users_take_turns_at_the_worker(edge):
    for user, name in [("pza", "1"), ("pza", "2"), ("other", "1")]:
        asked(edge, enter(edge, user, name), WIDE)
    assert [one.user for one in edge.tasks] == ["pza", "other"]
    work(edge)
    assert [one.user for one in edge.tasks] == ["other", "pza"]


def test_a_result_from_before_a_change_of_permission_is_not_used(edge):
    connection = enter(edge)
    asked(edge, connection, WIDE)
    narrower = UsersDocument({"one": Role(receive="district == 4")}, {"pza": User(role="one", certificate="pza")})
    edge.feed(Received(COORDINATOR_PEER, Users(2, encode(narrower))))
    while edge.tasks:
        work(edge)
    (refused,) = edge.heard(connection)
    assert isinstance(refused, Refused)
    assert "this user receives only district == 4" in refused.reason


def test_a_client_that_leaves_does_not_keep_its_users_turn(edge):
    leaving, staying = enter(edge), enter(edge, name="2")
    edge.say(leaving, Subscribe(0, 0, WIDE, "block"), Goodbye())
    edge.feed(ClientClosed(leaving))
    asked(edge, staying, WIDE)
    while edge.tasks:
        work(edge)
    assert edge.heard(staying) == [Done(0)]


def outcome(requests, *, has_worker):
    """Return the client's replies, the messages to matchers and coordinator, the costs, and the task count."""
    edge = with_worker(Edge(Config()))
    edge.machine.parts.filter_parsing.has_worker = has_worker
    connection, sent, costs, tasks = edge.login(), [], [], 0
    edge.machine.parts.filter_work.spend = lambda _, cost: costs.append(cost)
    edge.say(connection, *requests)
    for _ in range(200):
        for _, message in edge.sent:
            sent += [message] if isinstance(message, ConditionRequest) else getattr(message, "changes", [])
        edge.confirm_changes()
        if edge.tasks:
            user, task = edge.tasks.pop()
            edge.feed(FilterParsed(user, piped(piped(task).run())))
            tasks += 1
        edge.drain()
    return sorted(edge.heard(connection), key=lambda one: one.request), sent, costs, tasks


@pytest.mark.parametrize(
    ("name", "text", "tasks"),
    [("n", "a > 1" + RULE, 0), ("n", WIDE + RULE, 1), ("n", TOO_WIDE + RULE, 1), ("n", LONG, 1), ("?", LONG + RULE, 1)],
    ids=["cheap", "wide", "too wide", "no rule", "bad name"],
)
def test_a_definition_comes_to_the_same_with_the_worker(name, text, tasks):
    requests = [Define(0, "define", name, text), Subscribe(1, 0, "a > 1", "block")]
    *in_place, _ = outcome(requests, has_worker=False)
    assert Done(1) in in_place[0]
    assert outcome(requests, has_worker=True) == (*in_place, tasks)


@pytest.mark.parametrize(
    ("text", "answers", "tasks"),
    [
        ("z > $v", [Done, Done], 0),
        (f"{WIDE} and z > $v", [Done, Done], 2),
        (f"{LONG} and z > $v", [Done, Done], 3),
        (f"{WIDE} and z > $unset", [Done, Done], 1),
        (f"{TOO_WIDE} and z > $v", [Refused, Done], 1),
        (f"{TOO_WIDE} and z > $unset", [Refused, Done], 1),
        (f"{LONG} and name == 'y' and z > $v", [Refused, Done], 3),
        (f"{LONG} and z > $v and", [Refused, Done], 1),
        (f"{WIDE} and z contains $v", [Refused, Done], 0),
        (f"(z > 5 and z < $v and {TOO_WIDE}) or y > 1", [Done, Refused], 1),
    ],
    ids=range(10),
)
def test_names_come_to_the_same_with_the_worker(text, answers, tasks):
    requests = [SetContext(0, {"v": 1}), Subscribe(1, 0, text, "block"), SetContext(2, {"v": 9})]
    *in_place, _ = outcome(requests, has_worker=False)
    assert list(map(type, in_place[0])) == [Done, *answers]
    assert outcome(requests, has_worker=True) == (*in_place, tasks)


def test_an_update_that_takes_the_names_away_goes_to_the_worker():
    requests = [Subscribe(0, 0, "z > $v", "block"), Subscribe(1, 0, WIDE, "block")]
    assert outcome(requests, has_worker=True) == (*outcome(requests, has_worker=False)[:3], 2)


@pytest.mark.parametrize("fails", [False, True])
def test_a_costly_change_of_context_holds_up_its_own_client_alone(edge, fails):
    connection, other = enter(edge), enter(edge, name="2")
    asked(edge, connection, f"{WIDE} and z > $v")
    work(edge)
    edge.say(connection, SetContext(1, {"v": 1}), Subscribe(2, 1, "a > 1", "block"))
    merges = Work.merges
    settle(edge)
    assert (edge.heard(connection), Work.merges) == ([Done(0)], merges)
    assert asked(edge, other, "a > $v") == [Done(0)]
    work(edge, fails=fails)
    assert edge.heard(connection) == [Done(1), Done(2)]


def test_a_result_from_before_a_change_of_context_is_not_used(edge):
    connection = enter(edge)
    edge.say(connection, SetContext(9, {"v": "former"}))
    asked(edge, connection, f"{WIDE} and z == $v")
    session = edge.machine.parts.table.connections[connection].session
    edge.machine.parts.contexts.set_context(session, SetContext(8, {"v": "later"}))  # as one that had been waiting
    while edge.tasks:
        work(edge)
    assert b"later" in session.subscriptions.held[0].normal_form


def test_a_change_of_context_follows_a_permission_that_changes_meanwhile(edge):
    connection = enter(edge)
    asked(edge, connection, f"{WIDE} and z > $v")
    work(edge)
    edge.say(connection, SetContext(1, {"v": 1}))
    narrower = UsersDocument({"one": Role(receive="granted == 4")}, {"pza": User(role="one", certificate="pza")})
    edge.feed(Received(COORDINATOR_PEER, Users(2, encode(narrower))))
    while edge.tasks:
        work(edge)
    assert edge.heard(connection) == [Done(0), Done(1)]
    assert b"granted" in edge.machine.parts.table.connections[connection].session.subscriptions.held[0].normal_form


def comparable(parsed):
    return replace(parsed, error=parsed.error and (type(parsed.error), vars(parsed.error)))


@pytest.mark.slow
def test_the_process_gives_the_same_results_and_is_replaced_when_it_dies():
    office = Permission("pza", "office", Role(receive="district == 4", set={"by": "{user}"}))
    texts = [*costly_filters(), WIDE, f"{LONG} then when mean(x, 1m) > $limit and y in (1, 2) per cell(lat, lon, 100)"]
    tasks = [FilterTask(text, one, FilterLimits()) for text in texts for one in (EVERYTHING_ALLOWED, office)]
    answers = queue.Queue()
    with contextlib.closing(Worker("parsing filters")) as worker:

        def result(task):
            worker.submit(task, answers.put)
            return answers.get(timeout=120)

        for task in tasks:
            assert comparable(result(task)) == comparable(task.run())
        worker._process.kill()
        assert result(tasks[0]) is None
        assert result(tasks[0]) == tasks[0].run()
        worker._process.stdin.close()  # as when the connection point is killed
        assert worker._process.wait(timeout=120) == 0
