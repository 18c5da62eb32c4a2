"""Missing fences that the simulation must find.

The first two remove a check from the model of the store, and show that the protocol depends on it. The contract tests
of the real store show that PostgreSQL makes these checks.
"""

from __future__ import annotations

from unittest.mock import patch

from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.membership.fence import Fence
from tests.sim.machines.store import Store

MUTANTS = {
    "no-slot-fence": lambda: patch.object(Store, "owns", lambda *_: True),
    "no-coordinator-fence": lambda: patch.object(Store, "leads", lambda *_: True),
    "acknowledged-before-commit": lambda: patch.object(RunTokens, "hold_until_stored", lambda *_: None),
    "no-self-fencing": lambda: patch.object(Fence, "_is_confirmed", lambda _: True),
}
