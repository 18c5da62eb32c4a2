import pytest

from cluster.connection_point.retained.searches import Searches


@pytest.fixture(autouse=True)
def an_empty_store_is_searched_too(monkeypatch):
    """Let a test hold a search up, and only then publish the first retained message."""
    monkeypatch.setattr(Searches, "finds_nothing", False)
