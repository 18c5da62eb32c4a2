"""A durable session whose client has chosen no expiry is kept for 30 days."""

import msgspec
import pytest

from cluster.config import Config, Durable, config_from
from cluster.connection_point.durable.message_store import MessageStore
from cluster.connection_point.durable.restoring import restore_sessions
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.durable.usage import SharedUsage
from cluster.connection_point.journal import Journal, Recovered, SavedSession
from cluster.messages import Tick
from cluster.wire.mqtt_state import MqttState
from tests.support.cluster.connection_point import START_MS
from tests.support.cluster.durable import greet, live_here
from tests.unit.connection_point.retained.retained_disk_support import Bench

HOUR_S, DAY_S = 3600, 86_400
FIELDS_OF_0_26 = SavedState.__struct_fields__.index("retries") + 1


def test_a_session_outlasts_a_weekend():
    bench = Bench()
    live_here(bench, connection := greet(bench))
    bench.sync()
    bench.close(connection)
    for days, sessions in ((3, 1), (29, 1), (31, 0)):
        bench.feed(Tick(START_MS + 1000 * days * DAY_S))
        assert bench.machine.gauges()["durable_sessions"] == sessions


def test_a_lower_limit_is_also_the_default():
    assert config_from({"durable": {"expires_s_max": DAY_S}}).durable.default_expires_s == DAY_S


@pytest.mark.parametrize(
    ("fields", "stored_s", "mqtt", "config", "expected_s"),
    [
        (FIELDS_OF_0_26, HOUR_S, None, Durable(), 30 * DAY_S),
        (FIELDS_OF_0_26, HOUR_S, None, Durable(expires_s=HOUR_S), HOUR_S),
        (FIELDS_OF_0_26, HOUR_S, None, Durable(expires_s=60), HOUR_S),
        (FIELDS_OF_0_26, HOUR_S, MqttState(), Durable(), HOUR_S),
        (FIELDS_OF_0_26, 90, None, Durable(), 90),
        (None, HOUR_S, None, Durable(), HOUR_S),
    ],
)
def test_a_session_that_was_stored_with_the_former_default_gets_todays(fields, stored_s, mqtt, config, expected_s):
    surroundings = Journal(), SharedUsage(MessageStore(Journal()), config), config, Config().flow, 1 << 20
    session = DurableSession(1, "lab", *surroundings)
    session.expires_s, session.mqtt = stored_s, mqtt
    state = msgspec.msgpack.encode(msgspec.structs.astuple(session.state())[:fields])
    (restored,) = restore_sessions(Recovered([SavedSession(1, state, b"", [], [])], [], [], []), *surroundings)
    assert restored.expires_s == expected_s
