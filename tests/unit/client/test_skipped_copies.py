"""A durable session's redeliveries that the client skips."""

from cluster.client.core.delivery import Delivery
from cluster.client.core.inbox import Inbox
from cluster.client.core.positions import Positions
from cluster.wire.columns import UINT32, UINT64, pack
from cluster.wire.frames import Notify
from tests.support.clients.inboxes import consume


def test_a_frame_of_copies_is_reported_although_no_stream_wakes_up():
    delivery, inbox = Delivery(1024), Inbox()
    delivery.session_began(Positions(manual=False))
    delivery.open(0, inbox)
    zero, one, first = pack(UINT32, [0]), pack(UINT32, [1]), pack(UINT64, [1])
    columns = {"run": zero, "sequence": first, "lengths": one, "matches": one, "numbers": zero}
    frame = Notify(runs=[("p", 1, 0)], payload=b"\x80", positions=first, redelivered=b"\0", **columns)
    assert delivery.notify(frame) == {inbox}
    consume(delivery, inbox)
    delivery.connecting()
    assert not delivery.notify(frame)
    assert delivery.taken >= delivery.report_at
