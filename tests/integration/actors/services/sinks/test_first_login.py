"""A sink whose user cannot log in at its first start still collects that user's readings, and sends none."""

import pytest

from actors.broker.clients.admin_client import run_file_of
from cluster import ConnectionLostError, connect
from cluster.users.secrets import internal_secret
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.conversation import conversation
from tests.support.sinks import Receiver, numbered, publish, running
from tests.support.waiting import until

SENSOR = {"user": "sensor", "password": "sensor"}


@pytest.mark.parametrize("output", [{}, {"output": {"path": "output", "all": True}}], ids=["no output", "output"])
@pytest.mark.parametrize("password", ["wrong", None])
@conversation
async def test_the_earlier_readings_arrive_after_the_repair(tmp_path, output, password):
    write_users(tmp_path, ana={"receive": "n != 1"}, sensor={"publish": "all"})
    secret = tmp_path / "ana.secret"
    if password:
        secret.write_text(password)
    async with Receiver() as hook:
        sinks = {
            "own": {"filter": "exists n", "user": "ana", "password_file": str(secret), "webhook": {"url": hook.url}}
        }
        async with edge_broker(tmp_path, sinks=sinks, **output) as broker, running(broker, "own") as sink:
            await publish(broker, numbered(3), **SENSOR)
            failures = sink.progress.failures
            await until(lambda: sink.progress.failures > failures + 1)
            assert (sink.progress.state, hook.requests) == ("failed", [])
            assert ("wrong" if password else "ana.secret") in sink.progress.error
        secret.write_text("ana")
        async with edge_broker(tmp_path, sinks=sinks, **output) as broker, running(broker, "own"):
            await publish(broker, numbered(3, 4), **SENSOR)
            await until(lambda: 3 in hook.numbers)
        assert hook.numbers == [0, 2, 3]


@pytest.mark.parametrize(
    ("user", "client_id"), [("ana", "ana/logger"), ("bob", "bob/_sink/own"), ("ana", "sensor/_sink/own")]
)
@conversation
async def test_the_clusters_secret_opens_only_the_sink_queues_of_a_listed_user(tmp_path, user, client_id):
    write_users(tmp_path, ana={"receive": "all"}, sensor={"publish": "all"})
    async with edge_broker(tmp_path) as broker:
        secret = internal_secret(bytes.fromhex(run_file_of(broker.config).secret))
        with pytest.raises(ConnectionLostError, match=r"secret is wrong|may use the client ids"):
            async with connect(broker.url, user=user, password=secret, client_id=client_id, durable=True):
                pass
