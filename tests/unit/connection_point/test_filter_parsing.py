"""Costly filters wait for the worker while all else goes on; the worker gives what parsing in place gives."""

import contextlib
import queue

import pytest

from actors.filter_worker import FilterWorker
from bench.attacks import costly_filters
from cluster.connection_point.filter_task import FilterTask
from cluster.language import FilterLimits
from cluster.messages import COORDINATOR_PEER, ClientClosed, FilterParsed, ParseFilter, Received, Users
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.permission import EVERYTHING_ALLOWED, Permission
from cluster.wire.frames import Done, Goodbye, Refused, Subscribe
from tests.unit.connection_point.test_limits import asked, edge_for, enter

WIDE = "district == 3 and " + " and ".join(f"(a{number} > 1 or b{number} < 2)" for number in range(6))
LONG = f"name == '{'x' * 500}'"


@pytest.fixture
def edge():
    """A connection point with a worker that does nothing by itself; `tasks` has what it was given."""
    edge = edge_for()
    edge.machine.parts.filter_parsing.has_worker = True
    edge.tasks = []
    feed = edge.feed

    def feed_and_note(event):
        out = feed(event)
        edge.tasks += [one for one in out if isinstance(one, ParseFilter)]
        return out

    edge.feed = feed_and_note
    return edge


def work(edge, *, fails=False):
    user, task = edge.tasks.pop(0)
    edge.feed(FilterParsed(user, None if fails else task.run()))
    for _ in range(20):
        edge.drain()
        edge.confirm_changes()


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("costly", [WIDE, LONG], ids=["wide", "long"])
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
        patch.setattr("cluster.connection_point.turns.decode_client_frame", lambda _: pytest.fail("it was tried again"))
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


def comparable(parsed):
    return parsed._replace(error=parsed.error and (type(parsed.error), vars(parsed.error)))


def test_the_process_gives_the_same_results_and_is_replaced_when_it_dies():
    office = Permission("pza", "office", Role(receive="district == 4", set={"by": "{user}"}))
    texts = [*costly_filters(), WIDE, f"{LONG} then when mean(x, 1m) > $limit and y in (1, 2) per cell(lat, lon, 100)"]
    tasks = [FilterTask(text, one, FilterLimits()) for text in texts for one in (EVERYTHING_ALLOWED, office)]
    answers = queue.Queue()
    with contextlib.closing(FilterWorker(answers.put)) as worker:

        def result(task):
            worker.parse("pza", task)
            return answers.get(timeout=120).result

        for task in tasks:
            assert comparable(result(task)) == comparable(task.run())
        worker._process.kill()
        assert result(tasks[0]) is None
        assert result(tasks[0]) == tasks[0].run()
        worker._process.stdin.close()  # as when the connection point is killed
        assert worker._process.wait(timeout=120) == 0
