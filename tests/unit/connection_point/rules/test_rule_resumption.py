"""Which outage a connection point discounts after it has read its database."""

from cluster.config import Config
from cluster.connection_point.journal import Recovered
from cluster.connection_point.machine import ConnectionPoint
from cluster.connection_point.rules.rule_resumption import RuleResumption


def test_a_slot_that_returns_empty_has_no_outage_for_the_rules_that_move_to_it():
    parts = ConnectionPoint(0, 1, Config()).parts
    RuleResumption(parts.table, parts.rule_runner).restore(Recovered([], [], [], [], listening_us=7))
    assert not parts.rule_runner.away_since_us
