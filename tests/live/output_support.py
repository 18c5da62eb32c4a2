"""The helpers that `test_output.py` shares with other test modules."""

from pathlib import Path
from typing import Any

import pytest

from cluster.output.reader import open_log
from tests.support.processes import COMMAND, printed

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


def rows_in(place: Path) -> list[dict[str, Any]]:
    """Return all rows, after `kittiwake output verify` has found nothing wrong."""
    printed([*COMMAND, "output", "verify", str(place)])
    log = open_log(place)
    return [
        row
        for slot, there in log.slots().items()
        for table in log.rows(slot, there.first, there.next)
        for row in table.to_pylist()
    ]
