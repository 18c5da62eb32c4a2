"""The helpers that `test_durable.py` shares with other test modules."""

import pytest

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
