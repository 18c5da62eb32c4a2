"""The manual's steps to a broker with users, as somebody types them in an empty folder."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from actors.storage.users_file import UsersFile
from cluster.config import load_config
from cluster.users.document import read_users
from cluster.users.permission import Permission
from tests.support import manual


@pytest.mark.full
def test_the_steps_lead_to_a_broker_that_may_start(tmp_path: Path) -> None:
    (steps,) = manual.blocks(manual.marked("how-to/secure.md", "steps"), "sh")
    *lines, last = steps.splitlines()
    assert last == "kittiwake up"
    command = f'kittiwake() {{ "{sys.executable}" -m actors.cli "$@"; }}'
    environment = os.environ | {"PYTHONPATH": str(manual.ROOT)}
    script = "\n".join(["set -e", command, *lines])
    subprocess.run(["bash", "-c", script], cwd=tmp_path, env=environment, check=True, capture_output=True)

    config = load_config(tmp_path / "broker.yaml")
    UsersFile(config, print).check()
    assert config.client_port.tls is not None
    assert Path(config.client_port.tls.key).exists()
    document = read_users(config.users_file)
    may = {name: Permission(name, user.role, document.roles[user.role]) for name, user in document.users.items()}
    assert (may["boss"].receives, may["roof"].publishes) == ("all", 'kind == "air"')
    assert may["office"].receives == "district == 3 and public == true"
    assert len((tmp_path / "roof.secret").read_text()) == 33
