"""The coordinator distributes the users to the connection points and tracks which have applied them."""

import base64
from typing import Any

import pytest

from cluster.coordinator.machine import Coordinator
from cluster.messages import (
    CONNECTION_POINT,
    LaneUp,
    MoveClients,
    PasswordsVerified,
    Peer,
    Persist,
    Send,
    Serve,
    Users,
    UsersInForce,
)
from tests.support.cluster.coordinator import Control, layers

FIRST, SECOND = (Peer(CONNECTION_POINT, slot) for slot in range(2))


def told(control: Control, peer: Peer) -> list[Any]:
    """Return the messages about users, and Serve, that a connection point was sent since the last `take`."""
    messages = [one.message for one in control.said if isinstance(one, Send) and one.peer == peer]
    return [one for one in messages if isinstance(one, Users | Serve | PasswordsVerified)]


def hand(control: Control, document: bytes) -> Any:
    """Send a users document as `kittiwake up` does; return the answer."""
    return control.ask("users", document=base64.b64encode(document).decode())


def starting() -> Control:
    """Return a cluster with two connection points that has not received its users yet."""
    control = Control(layers(connection_points=2))
    control.machine = Coordinator(control.config, awaits_users=True, now_ms=control.now_ms)
    control.running, control.pending, control.said = {}, [], []
    control._sort(control.machine.start())
    return control


def test_nobody_is_let_in_before_the_users_are_known() -> None:
    control = starting().serve()
    assert told(control, FIRST) == []
    assert control.ask("users") == {"version": None, "connection_points": 2, "waiting": [], "failed": ""}
    hand(control, b"users")
    assert told(control, FIRST) == told(control, SECOND) == [Users(1, b"users"), Serve(1)]


def test_users_that_come_while_the_slices_start_are_there_before_the_first_client() -> None:
    control = starting()
    hand(control, b"users")
    control.settle()
    assert told(control, FIRST) == [Users(1, b"users"), Serve(1)]


def test_a_cluster_without_users_lets_everybody_in() -> None:
    control = starting()
    assert hand(control, b"")["version"] == 0
    control.settle()
    assert told(control, FIRST) == [Serve(1)]


def test_a_change_is_on_disk_before_it_is_sent_and_counted_where_it_holds() -> None:
    control = Control(layers(connection_points=2)).serve()
    answer = hand(control, b"one")
    assert answer == {
        "version": 1,
        "connection_points": 2,
        "waiting": ["connection_point 0", "connection_point 1"],
        "failed": "",
    }
    assert [type(one) for one in control.take()][:3] == [Persist, Send, Send]
    control.say(SECOND, UsersInForce(1))
    assert control.ask("users")["waiting"] == ["connection_point 0"]
    control.say(FIRST, UsersInForce(1))
    assert control.ask("users")["waiting"] == []
    control.take()
    assert hand(control, b"one")["version"] == 1, "the same document is no change"
    assert told(control, FIRST) == []
    assert hand(control, b"two")["waiting"] == ["connection_point 0", "connection_point 1"]
    control.say(FIRST, UsersInForce(1))
    assert len(control.ask("users")["waiting"]) == 2, "an answer about an older version"


def test_a_cluster_with_users_is_not_opened_while_it_runs() -> None:
    control = Control(layers()).serve()
    hand(control, b"one")
    assert "restart it" in control.refused("users", document="")
    assert control.ask("users")["version"] == 1


def test_a_connection_point_that_joins_later_has_the_newest_version_before_its_first_client() -> None:
    control = Control(layers()).serve()
    hand(control, b"one")
    control.say(FIRST, UsersInForce(1))
    control.ask("scale", connection_points=2, strategy="all_at_once")
    while SECOND not in control.running:
        control.answer()
    hand(control, b"two")
    assert told(control, SECOND) == []
    assert control.ask("users")["waiting"] == ["connection_point 0"], "a newcomer has no clients yet"
    control.settle()
    assert told(control, SECOND) == [Users(2, b"two"), Serve(2)]


def test_verified_passwords_reach_other_and_restarted_connection_points_but_not_the_disk() -> None:
    control = Control(layers(connection_points=2)).serve()
    hand(control, b"one")
    control.take()
    verified = PasswordsVerified([b"fingerprint"])
    control.say(FIRST, verified)
    control.say(FIRST, verified)
    assert control.said == [Send(SECOND, verified)]
    control.take()
    control.die(SECOND)
    control.settle()
    assert told(control, SECOND) == [verified, Users(1, b"one"), Serve(2)]
    assert not control.restart().machine._shared.passwords


def test_one_that_died_is_waited_for_until_it_is_replaced() -> None:
    control = Control(layers(connection_points=2)).serve()
    hand(control, b"one")
    control.say(FIRST, UsersInForce(1))
    control.take()
    assert control.ask("users")["waiting"] == ["connection_point 1"]
    control.die(SECOND)
    assert control.ask("users")["waiting"] == ["connection_point 1"], "it may have durable sessions on disk"
    control.settle()
    assert told(control, SECOND) == [Users(1, b"one"), Serve(2)]
    control.say(SECOND, UsersInForce(1))
    assert control.ask("users")["waiting"] == []


def test_a_coordinator_that_takes_over_goes_on_with_the_users_on_disk() -> None:
    control = Control(layers(connection_points=2)).serve()
    hand(control, b"one")
    control.say(FIRST, UsersInForce(1))
    again = control.restart()
    assert again.ask("users")["waiting"] == ["connection_point 0", "connection_point 1"], "it does not know yet"
    again.feed(LaneUp(FIRST))
    again.join(FIRST)
    assert told(again, FIRST) == [Users(1, b"one")], "at once: it has clients, and may have missed the change"
    again.say(FIRST, UsersInForce(1))
    assert hand(again, b"two")["version"] == 2
    again.rejoin()
    again.settle()
    assert told(again, SECOND) == [Users(2, b"two"), Serve(1)]
    again.say(FIRST, UsersInForce(2))
    again.say(SECOND, UsersInForce(2))
    assert again.ask("users")["waiting"] == []


def test_a_file_that_cannot_be_read_is_in_the_metrics() -> None:
    control = Control(layers()).serve()
    assert control.machine.gauges()["users_failed"] == 0
    assert control.ask("users", failed="users.yaml:3: no such role")["failed"] == "users.yaml:3: no such role"
    assert control.machine.gauges()["users_failed"] == 1
    assert control.ask("users", failed="")["version"] == 0
    assert control.machine.gauges()["users_failed"] == 0


def test_what_is_no_request_is_refused() -> None:
    control = Control(layers()).serve()
    assert "unknown field" in control.refused("users", documents="")
    assert "base64" in control.refused("users", document="?")


@pytest.mark.parametrize("asker", ["configuration", "operator"])
def test_a_connection_point_serves_before_it_is_asked_to_leave(asker) -> None:
    control = Control(layers(connection_points=2)).serve()
    if asker == "configuration":
        control.config = layers(connection_points=1)
    control = control.restart(cold=True, awaits_users=True)
    control.settle()
    if asker == "operator":
        control.ask("scale", connection_points=1)
        control.settle()
    hand(control, b"")
    control.settle()
    sent = [type(one.message) for one in control.said if isinstance(one, Send) and one.peer == SECOND]
    assert [one for one in sent if one in (Serve, MoveClients)] == [Serve, MoveClients]
    assert control.operation()["state"] == "done"
