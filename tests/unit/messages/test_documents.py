"""The declared keys of the operators' documents are those that a cluster returns."""

import msgspec

from cluster.coordinator.stored_state import Operation, Step
from cluster.messages.documents import ClusterStatus, OperationStatus, StepStatus, WhyAnswer
from cluster.testing import LocalCluster
from tests.support.conversation import conversation


def test_an_operation_declares_the_fields_that_are_stored():
    assert tuple(OperationStatus.__annotations__) == Operation.__struct_fields__
    assert tuple(StepStatus.__annotations__) == Step.__struct_fields__


@conversation
async def test_documents_have_the_declared_keys_and_types():
    async with LocalCluster() as cluster, cluster.connect(client_id="lab") as client:
        await client.subscribe("no2 > 40")
        await client.publish({"no2": 45.0}, ack="matched")
        await cluster.admin.scale(matchers=2)
        status = await cluster.admin.status()
        why = await cluster.admin.why({"no2": 45.0}, client_id="lab", publisher="lab", sequence=1)
    assert why["subscriber"]["notification"] is not None
    # The conversion drops undeclared keys, and refuses missing keys and wrong types.
    assert msgspec.convert(status, ClusterStatus) == status
    assert msgspec.convert(why, WhyAnswer) == why
