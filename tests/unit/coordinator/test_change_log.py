"""The coordinator logs each change once, with who made it, and without secrets."""

import msgspec
import pytest

from cluster.messages import CONNECTION_POINT, OPERATOR, Log, OperatorRequest, Peer, Received
from cluster.messages.operators import ClientsEnded, EndClients
from cluster.users.directory import Hook
from cluster.users.document import BAN, Certificates, Role, User, UsersDocument, encode
from cluster.users.missing import KEPT_MS, follow
from tests.support.cluster.coordinator import Control, layers
from tests.support.cluster.crashes import restart_coordinator_of
from tests.support.mqtt.site import PERSISTENT, Site


def changes(instructions):
    return [one.text for one in instructions if isinstance(one, Log) and one.is_change]


def request(control, command, by="maria", **arguments):
    message = OperatorRequest(command, msgspec.json.encode(arguments), by)
    return changes(control.feed(Received(Peer(OPERATOR, 1), message)))


def hand(control, by="maria", hook=None, **users):
    return request(control, "users", by, document=encode(UsersDocument({"a": Role(), "b": Role()}, users, hook=hook)))


def test_scaling_is_logged_for_an_operator_and_for_the_autoscaler():
    control = Control(layers()).serve()
    assert request(control, "plan", matchers=3) == []
    assert request(control, "scale", matchers=3) == [
        "change by 'maria': starting to scale (operation 1): matchers from 1 to 3"
    ]
    assert request(control, "abort") == ["change by 'maria': aborted operation 1"]
    control.settle()
    _, out = control.machine.ask(OperatorRequest("scale", b'{"replace": [["matcher", 0]]}', "the autoscaler"))
    (line,) = changes(out)
    assert line.startswith("change by 'the autoscaler': starting to scale (operation 2): replacing matcher 0")
    control.machine.autoscaler = lambda _: {}
    assert request(control, "autoscaler", action="explain") == []
    assert request(control, "autoscaler", action="pause") == ["change by 'maria': set the autoscaler to 'pause'"]


def test_users_are_logged_by_name_and_key_and_not_again_after_a_restart():
    control = Control(layers()).serve()
    hand(control, ana=User("a", ("sha256:old",)), bo=User("a"), hook=Hook("https://x/?key=old"))
    changed = {"ana": User("b", ("sha256:new",), disabled=True), "hook": Hook("https://x/?key=new")}
    assert hand(control, **changed) == [
        "change by 'maria': removed the user 'bo'; changed the user 'ana' (role 'b', secrets, disabled); "
        "changed the section 'hook' (url)"
    ]
    assert hand(control, **changed) == []
    assert hand(control.restart(cold=True, awaits_users=True), **changed) == []


def test_bans_and_missing_users_are_logged_as_what_they_are():
    def edit(now_ms=0, certificates=None, **users):
        nonlocal memory
        memory, in_force = follow(memory, UsersDocument({"a": Role()}, users, certificates=certificates), now_ms)
        return "".join(request(control, "users", document=encode(in_force))).partition(": ")[2]

    control, memory, ana = Control(layers()).serve(), {}, User("a", certificate="ana")
    edit(ana=ana)
    assert edit(ana=ana, lamp=BAN) == "banned 'lamp'"
    assert edit(ana=ana) == "lifted the ban of 'lamp'"
    assert edit() == "locked out 'ana' (missing; data kept until 1970-01-02T00:00:00Z)"
    assert edit(ana=ana) == "added the user 'ana' (role 'a')"
    edit()
    assert edit(KEPT_MS) == "removed 'ana' (missing until now)"
    edit(ana=ana)
    edit()
    assert edit(ana=BAN) == "banned 'ana'"
    assert edit() == "lifted the ban of 'ana'"
    edit(ana=BAN)
    assert edit(KEPT_MS, ana=BAN) == "removed 'ana' (missing until now)"
    assert edit(ana=ana) == "lifted the ban of 'ana'; added the user 'ana' (role 'a')"
    assert edit(ana=BAN) == "locked out 'ana' (missing; data kept until 1970-01-02T00:00:00Z); banned 'ana'"
    edit(KEPT_MS)
    edit(certificates=Certificates("a"))
    assert edit().startswith("locked out the users who are not listed (missing; ")
    assert edit(certificates=Certificates("a")) == "added the section 'certificates'"
    edit()
    assert edit(KEPT_MS) == "removed the users who are not listed (missing until now)"


def test_a_bulk_deletion_is_logged_once_before_any_session_is_deleted():
    control, asked = Control(layers()).serve(), {"client_id": "old/", "is_prefix": True}
    assert request(control, "end_clients", action="preview", **asked) == []
    assert request(control, "end_clients", action="no such", **asked) == []
    message = OperatorRequest("end_clients", msgspec.json.encode(asked | {"action": "delete"}), "maria")
    first, *rest = control.machine.handle(Received(Peer(OPERATOR, 1), message))
    assert changes([first]) == ["change by 'maria': deleting the sessions whose id begins with 'old/'"]
    assert rest
    assert request(control, "end_clients", action="delete", after="old/5", **asked) == []


@pytest.mark.parametrize(
    ("action", "begun"), [("delete", "deleting the session"), ("disconnect", "disconnecting the client")]
)
def test_ending_one_client_is_logged_once_before_it_happens(action, begun):
    control, asked = Control(layers()).serve(), {"action": action, "client_id": "lamp"}
    for _ in range(2):
        assert request(control, "end_clients", **asked) == [f"change by 'maria': {begun} 'lamp'"]
        assert request(control, "end_clients", **asked) == []  # repeated while the session moves
        control.feed(Received(Peer(CONNECTION_POINT, 0), ClientsEnded("maria", EndClients(**asked))))


@pytest.mark.parametrize(
    ("asked", "line"),
    [
        ({"client_id": "old/", "is_prefix": True}, "deleted 2 sessions whose id begins with 'old/'"),
        ({"client_id": "old/1"}, "deleted the session 'old/1'"),
    ],
)
def test_a_crash_of_the_coordinator_does_not_lose_the_result_of_a_deletion(asked, line):
    site, logged = Site(), []
    for name in ("old/1", "old/2", "new"):
        site.device(name, **PERSISTENT)
    assembly = site.assembly

    def crashing(_, out):
        logged.extend(changes(out))
        return [one for one in out if type(getattr(one, "message", None)) is not ClientsEnded]

    assembly.instruct = crashing
    assembly.request(OperatorRequest("end_clients", msgspec.json.encode(asked | {"action": "delete"}), "maria"))
    site.wait(1)
    restart_coordinator_of(assembly)
    site.wait(5)
    assert logged[1:] == [f"change by 'maria': {line}"]


def test_every_name_is_logged_and_none_can_forge_a_line():
    names = [f"x\n\u202e{number}" for number in range(120)]
    lines = hand(Control(layers()).serve(), "evil\n\x1b[2J", **dict.fromkeys(names, User("a")))
    assert len(lines) == 3
    assert all(line.isprintable() for line in lines)
    assert all(repr(name) in "".join(lines) for name in names)


def test_a_retirement_is_logged_as_a_request_because_no_rule_may_know_the_device():
    (line,) = request(Control(layers()).serve(), "conditions", action="retire", device={"zone": "B"})
    assert "asked to retire the device {'zone': 'B'} in all rules" in line
