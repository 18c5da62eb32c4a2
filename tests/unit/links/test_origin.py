"""The cluster's id, the origin of forwarded publications, and the role setting `carry`."""

import msgspec
import pytest

from cluster.config import Config
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.stored_state import decode_state
from cluster.errors import NotPermittedError, RejectedError
from cluster.messages import Persist
from cluster.testing import LocalCluster
from cluster.users.document import Role
from cluster.users.permission import Permission
from cluster.wire.content import Content, content_attributes, take_content
from cluster.wire.origin import Origin, origin_attributes, origin_of
from tests.support.conversation import simulated

MADRID = Origin("madrid-3f9a61c2", "station-28", 2**63 + 5, 17, 1_700_000_000.25)


def test_the_id_is_drawn_once_and_survives_a_new_name():
    saved = [one for one in Coordinator(Config(name="madrid"), now_ms=0).start("3f9a") if isinstance(one, Persist)]
    stored = decode_state(saved[0].memory)
    renamed = Coordinator(Config(name="capital"), stored, cold=True, now_ms=0)
    renamed.start("77aa")
    assert renamed.status()["id"] == "madrid-3f9a"


def test_an_origin_ignores_values_that_an_application_uses_otherwise():
    assert origin_of(origin_attributes(MADRID)) == MADRID
    assert origin_of({"origin.time": 3.5, "origin.city": "Sevilla"}) is None
    assert origin_of({"origin.cluster": "a-1", "origin.time": "08:15"}) == Origin("a-1")


@simulated
async def test_only_a_role_with_carry_publishes_an_origin():
    roles = {"open": {"publish": "all", "receive": "all"}, "link": {"publish": "all", "carry": True}}
    users = {"roles": roles, "users": {"ana": {"role": "open"}, "madrid": {"role": "link"}}}
    async with (
        LocalCluster(users=users) as cluster,
        cluster.connect(user="ana") as ana,
        cluster.connect(user="madrid") as link,
    ):
        assert cluster.status()["id"].startswith("local-")
        readings = await ana.subscribe("exists n")
        with pytest.raises(RejectedError, match="carry: true"):
            await ana.publish({"n": 1, **origin_attributes(MADRID)})
        await ana.publish({"n": 2, "origin.time": "08:15", "note": "origin.cluster"})
        await link.publish({"n": 3, **origin_attributes(MADRID)})
        received = [await anext(readings) for _ in range(2)]
    assert [(one.attributes["n"], one.origin) for one in received] == [(2, None), (3, MADRID)]


def test_a_role_with_carry_is_still_bound_by_its_filter():
    def message(payload, **more):
        content = content_attributes(Content(payload=payload), 1000)
        return msgspec.msgpack.encode(content | {"topic": "t", "kind": "air"} | more)

    carrier = Permission("house-7", "edge", Role(publish='kind == "air"', carry=True))
    passed = msgspec.msgpack.decode(carrier.published(message(b'{ "kind":"air" }')))
    assert take_content(passed).payload == b'{ "kind":"air" }'
    for publication in (message(b'{"kind":"door"}'), message(b'{"kind":"air"}', **{"\0what": "left"})):
        with pytest.raises(NotPermittedError):
            carrier.published(publication)


@pytest.mark.parametrize("publish", ["all", 'kind == "air"'])
@pytest.mark.parametrize("name", ["origin.cluster", "condition_scope"])
def test_a_raw_payload_cannot_add_a_reserved_attribute(publish, name):
    def message(**more):
        content = content_attributes(Content(payload=msgspec.json.encode({"kind": "air"} | more)), 1000)
        return msgspec.msgpack.encode(content | {"topic": "t"})

    sensor = Permission("ana", "sensor", Role(publish=publish, set={"owner": "{user}"}))
    assert msgspec.msgpack.decode(sensor.published(message()))["kind"] == "air"
    with pytest.raises(NotPermittedError, match=name):
        sensor.published(message(**{name: "x"}))
