"""The benchmark of a bulk deletion at a small size. It checks the deletion and the live messages itself."""

import json

import pytest

from bench import stale_sessions


@pytest.mark.full
def test_more_than_one_batch_is_deleted(capsys):
    assert stale_sessions.main(["--sessions", "600", "--before-s", "0.1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["sessions"] == 600
