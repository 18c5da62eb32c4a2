"""The time of the publications that no local read has dated: forwarded ones, wills and results."""

from cluster.messages import ClientBytes, Tick
from tests.unit.connection_point.support import edge_for, enter


def test_a_read_between_two_ticks_does_not_put_the_clock_ahead():
    edge = edge_for()
    connection, clock = enter(edge), edge.machine.parts.clock
    began_ms, began_us = clock.now_ms, clock.time_us
    edge.feed(ClientBytes(connection, b"\0", began_us + 40_000))
    edge.feed(Tick(began_ms + 50, time_us=began_us + 50_000))
    assert clock.time_us == began_us + 50_000
