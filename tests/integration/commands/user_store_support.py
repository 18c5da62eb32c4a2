"""The helpers that `test_user_store.py` shares with other test modules."""

from pathlib import Path

from actors.broker.storage.stored_users import users_reader
from cluster.config import load_config
from tests.support.clients.cli import kittiwake


class Machine:
    """A machine with its own data directory, and the cluster's configuration."""

    def __init__(self, folder: Path, url: str, more: str = "") -> None:
        (folder / "data").mkdir(parents=True)
        self.path = folder / "city.yaml"
        self.path.write_text(f"name: city\ndata_directory: data\nstore: {{url: '{url}'}}\n{more}")
        self.config = load_config(self.path)

    def run(self, *words):
        return kittiwake(*words, "--config", str(self.path))

    def users(self):
        return users_reader(self.config).read()
