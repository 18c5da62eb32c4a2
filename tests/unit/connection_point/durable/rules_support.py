"""The helpers that `test_rules.py` shares with other test modules."""

from cluster.config import Config, FoldingSettings, Layers
from tests.unit.connection_point.rules.rules_support import take

SUM = "n > 0 then show sum(n) as total"
TWO = Config(folding=FoldingSettings(grace_ms=50), layers=Layers(connection_points=2))


async def totals(subscription, count):
    """Return the next `count` totals, with the kind of notification in place of any that is not a total."""
    return [one.attributes.get("total", one.what) for one in await take(subscription, count)]
