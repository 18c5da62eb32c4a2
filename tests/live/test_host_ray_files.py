"""The broker runs no file of its working directory, and Ray's files are private and are cleaned up."""

import re
import shutil
import signal
from pathlib import Path

import pytest

from actors.broker.process.process_table import command_of
from tests.live.host_support import Broker, ray_folders
from tests.support.processes import lives
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_no_process_imports_from_the_working_directory(account):
    for name in ("csv", "sqlite3", "numpy", "pyarrow", "secrets"):
        account.write(f"{name}.py", f"open('{account.home}/imported', 'w')")
    broker = Broker(account)
    broker.crash()
    broker.wait_for_line("recovered ")
    broker.publish()
    assert not (account.home / "imported").exists()


def test_rays_files_are_private_and_a_clean_stop_deletes_them(account):
    broker = Broker(account)
    broker.publish()
    (folder,) = account.temporary.iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700
    assert list(folder.glob("ray/session/logs/worker-*"))
    (raylet,) = broker.pids_of("raylet")
    port = re.search(r"--gcs-address=(\S+)", command_of(raylet))[1]
    ask = f"import ray._raylet as ray; ray.GcsClient(address='{port}').get_all_node_info(timeout=30)"
    assert "Authentication" in account.run(["python", "-c", ask]).stderr
    broker.process.terminate()
    broker.assert_ended(0)
    assert not list(account.temporary.iterdir())
    assert not (account.home / ".ray").exists()
    assert "logging.cc" not in broker.log


def test_a_tmpdir_that_is_too_long_for_sockets_is_named_and_avoided(account):
    long = account.write(f"{'long' * 20}/file", "").parent
    broker = Broker(account, environment={"TMPDIR": str(long)})
    assert f"Ray's files cannot be stored in TMPDIR={long}: its path has more than" in broker.log
    folder = Path(re.search(r"--temp_dir=(\S+)", command_of(*broker.pids_of("raylet")))[1]).parent
    try:
        broker.publish()
        broker.process.terminate()
        broker.assert_ended(0)
        assert not folder.exists()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def test_a_killed_launcher_leaves_no_process_but_its_logs(account):
    broker = Broker(account)
    family = broker.family()
    broker.process.send_signal(signal.SIGKILL)
    wait_for(lambda: not any(map(lives, family)), lambda: list(map(command_of, family)))
    assert len(ray_folders(account.temporary)) == 1
