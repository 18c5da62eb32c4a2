"""No test can reach the data directory of the user who runs the suite."""

import os
import pwd
import subprocess
import sys
from pathlib import Path

import pytest

from actors.broker.startup.run_files import links
from cluster.config import Config
from tests.support.manual import ROOT

CARELESS_TEST = """
import subprocess, sys
from pathlib import Path
from cluster.config import Config

def test_the_default_data_directory():
    assert Path("~/.config/tool").expanduser().read_text() == "mine"
    assert not Config().directory.exists() and not Path("~/.ray").expanduser().exists()
    child = "from cluster.config import Config; Config().directory.mkdir(parents=True)"
    subprocess.run([sys.executable, "-c", child], check=True)
    (Config().directory / "run.json").write_text("a test's")
"""


def test_the_default_places_are_outside_the_users_own():
    own = Path(pwd.getpwuid(os.getuid()).pw_dir, ".local/state").resolve()
    assert [place for place in (Config().directory, links()) if place.resolve().is_relative_to(own)] == []


@pytest.mark.full
def test_a_test_that_uses_the_defaults_leaves_the_users_files_alone(tmp_path):
    home = tmp_path / "home"
    files = [home / name for name in (".config/tool", ".local/state/kittiwake/local/run.json", ".ray/auth_token")]
    for path in files:
        path.parent.mkdir(parents=True)
        path.write_text("mine")
    (tmp_path / "test_careless.py").write_text(CARELESS_TEST)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--rootdir", tmp_path, tmp_path]
    changes = {"HOME": str(home), "XDG_STATE_HOME": str(home / ".local/state"), "KITTIWAKE_SKIP_LOCK": "1"}
    done = subprocess.run(command, cwd=ROOT, env=os.environ | changes, capture_output=True, text=True)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
    assert {path: path.read_text() for path in home.rglob("*") if path.is_file()} == dict.fromkeys(files, "mine")
