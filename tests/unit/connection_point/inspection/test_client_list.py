"""The `clients` admin request ranks clients by waiting, drops and traffic across all connection points."""

import msgspec
import pytest

from cluster.config import Config, Flow, Layers
from cluster.connection_point.inspection.client_list import clients_listed
from cluster.coordinator.queries import Queries
from cluster.errors import KittiwakeError
from cluster.messages import CONNECTION_POINT, OPERATOR, Explained, ListClients, OperatorRequest, Peer
from cluster.testing import LocalCluster
from tests.support.cluster.faults import (
    machine_of,
)
from tests.support.conversation import simulated

SMALL = Config(layers=Layers(connection_points=2), flow=Flow(receive_window=2, queue_messages=4))


def column(document, name):
    return [(row["client_id"], row[name]) for row in document["clients"]]


@simulated
async def test_clients_of_all_connection_points_come_in_the_order_asked_for():
    async with (
        LocalCluster(config=SMALL) as cluster,
        cluster.connect("lab/slow", connection_point=1) as slow,
        cluster.connect("roof") as roof,
    ):
        async with cluster.connect("lab", durable=True) as away:
            await away.subscribe("n >= 2")
        await slow.subscribe("n >= 0", policy="drop_oldest")
        for n in range(10):
            await roof.publish({"n": n})
        clients = cluster.admin.clients
        assert column(await clients(), "waiting") == [("lab", 8), ("lab/slow", 6), ("roof", 0)]
        assert column(await clients(order="dropped", top=1), "dropped") == [("lab/slow", 4)]
        assert (await clients(top=1)).items() >= {"total": 3, "behind": 1, "holding": 0}.items()
        assert column(await clients("r"), "published") == [("roof", 10)]
        exact, longer = (await clients("lab", "name"))["clients"]
        assert (exact["connected"], exact["durable"], longer["connection_point"]) == (False, True, 1)
        assert exact["filters"] == [{"number": 0, "filter": "n >= 2", "policy": "block", "wakes": True}]
        assert "filters" not in longer
        for name, wrong in (("top", 1001), ("order", "age"), ("prefix", 7)):
            with pytest.raises(KittiwakeError, match=name):
                await clients(**{name: wrong})


@simulated
async def test_rates_are_measured_between_two_requests():
    async with LocalCluster() as cluster, cluster.connect("lab", durable=True) as lab:
        table = machine_of(cluster, Peer(CONNECTION_POINT, 0)).parts.table

        def rates(at_ms):
            listed = clients_listed(ListClients(1, "", "rate", 1), 0, table, at_ms)
            (row,) = msgspec.json.decode(listed.document)["clients"]
            return row["publications_per_s"], row["notifications_per_s"]

        await lab.subscribe("n < 4")
        assert rates(0) == (None, None)
        for n in range(10):
            await lab.publish({"n": n})
        assert [rates(at_ms) for at_ms in (2_000, 2_500, 4_000, 60_000)] == [(5, 2), (5, 2), (0, 0), (None, None)]


def test_a_connection_point_that_cannot_be_asked_is_named():
    questions, operator, lost, there = (
        Queries(),
        Peer(OPERATOR, 1),
        Peer(CONNECTION_POINT, 0),
        Peer(CONNECTION_POINT, 1),
    )
    nobody = {"total": 0, "behind": 0, "holding": 0, "clients": []}
    (at_once,) = questions.ask_all(operator, OperatorRequest("clients", b""), {lost: "lost"}, 0)
    (asked,) = questions.ask_all(operator, OperatorRequest("clients", b""), {lost: "lost", there: None}, 0)
    (later,) = questions.answered(there, Explained(asked.message.question, msgspec.json.encode(nobody)))
    for sent in (at_once, later):
        assert msgspec.json.decode(sent.message.document) == nobody | {"missing": [str(lost)]}
