"""Isolates the tests that run an actor in this process."""

import pytest

from actors.logs import stop_logging


@pytest.fixture(autouse=True)
def _own_log_handler():
    """Remove the log handler that an actor has installed, whose pending summaries would appear in a later test."""
    yield
    stop_logging()
