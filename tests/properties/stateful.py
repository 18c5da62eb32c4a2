"""Hypothesis settings for the stateful tests. Environment variables raise the small default limits:

    KITTIWAKE_EXAMPLES=1000 KITTIWAKE_STEPS=100 uv run pytest tests/properties/test_stateful.py

Default runs are deterministic. Larger runs use new random examples, and a failure prints how to reproduce it.
"""

import os

from hypothesis import HealthCheck, settings

EXAMPLES = int(os.environ.get("KITTIWAKE_EXAMPLES", "100"))
STEPS = int(os.environ.get("KITTIWAKE_STEPS", "50"))

SETTINGS = settings(
    max_examples=EXAMPLES,
    stateful_step_count=STEPS,
    deadline=None,
    database=None,
    derandomize="KITTIWAKE_EXAMPLES" not in os.environ,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
