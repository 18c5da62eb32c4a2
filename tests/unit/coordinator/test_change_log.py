"""The coordinator logs each change once, with who made it, and without secrets."""

import msgspec

from cluster.messages import OPERATOR, Log, OperatorRequest, Peer, Received
from cluster.users.directory import Hook
from cluster.users.document import BAN, Role, User, UsersDocument, encode
from tests.support.cluster.coordinator import Control, layers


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
    assert hand(control, **changed | {"ana": BAN}) == [
        "change by 'maria': locked out the user 'ana' (banned, or missing from the file)"
    ]


def test_every_name_is_logged_and_none_can_forge_a_line():
    names = [f"x\n\u202e{number}" for number in range(120)]
    lines = hand(Control(layers()).serve(), "evil\n\x1b[2J", **dict.fromkeys(names, User("a")))
    assert len(lines) == 3
    assert all(line.isprintable() for line in lines)
    assert all(repr(name) in "".join(lines) for name in names)
