"""The order in which the journal runs its callbacks."""

from cluster.connection_point.journal import Journal


def test_a_callback_that_another_one_adds_does_not_overtake_those_of_its_batch():
    journal, order = Journal(), []
    journal.then(lambda: journal.when(1, lambda: order.append("second")))
    journal.when(1, lambda: order.append("first"))
    journal.take()
    journal.stored(1)
    journal.when(1, lambda: order.append("third"))
    assert order == ["first", "second", "third"]
