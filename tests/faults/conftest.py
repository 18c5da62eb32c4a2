"""Compiles the matching index before the network fault tests start their timeouts."""

import pytest

from cluster.index import warm


@pytest.fixture(scope="session", autouse=True)
def compiled() -> None:
    """Compile the matching index, which takes a minute on a machine that has not done so yet."""
    warm()
