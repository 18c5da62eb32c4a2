"""The helpers that `test_user.py` shares with other test modules."""

from pathlib import Path

import pytest
from click.testing import Result

from tests.support.clients.cli import kittiwake


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of the users file that the commands operate on."""
    (tmp_path / "mine.yaml").write_text("data_directory: data\nclient_port: {host: 0.0.0.0}\n")
    monkeypatch.setenv("KITTIWAKE_CONFIG", str(tmp_path / "mine.yaml"))
    return tmp_path / "data" / "users.yaml"


def user(*words: str, stdin: str = "") -> Result:
    return kittiwake("user", *words, stdin=stdin)
