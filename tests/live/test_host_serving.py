"""`kittiwake up` serves, or exits with a failure that names the cause."""

import contextlib
import os
import shutil
import signal

import pytest

from actors.broker.process.release import RELEASE
from tests.live.host_support import Broker, ray_folders
from tests.support.installed import Account, install, public_folder, site_packages
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


def error_of(broker):
    broker.assert_ended(1)
    return broker.log.splitlines()[-1]


@pytest.mark.parametrize(("program", "name"), [("raylet", "raylet"), ("gcs_server", "control service")])
def test_the_death_of_a_process_of_ray_ends_the_broker(account, program, name):
    broker = Broker(account)
    broker.publish()
    os.kill(*broker.pids_of(program), signal.SIGKILL)
    error = error_of(broker)
    assert error.startswith(f"Error: Ray's {name} has ended (signal 9); its log is in {account.temporary}")
    assert f"{program}.out" in os.listdir(error.partition("its log is in ")[2].partition(";")[0])
    Broker(account).publish()


@pytest.mark.parametrize("program", ["raylet", "gcs_server"])
def test_a_process_of_ray_that_hangs_does_not_prevent_the_exit(account, program):
    broker = Broker(account)
    broker.publish()
    os.kill(*broker.pids_of(program), signal.SIGSTOP)
    broker.process.terminate()
    broker.assert_ended(0)


def kill_new_workers(broker, killed, until):
    """Kill each worker while it still has the command line that Ray replaces once the worker has registered."""

    def kill():
        for pid in set(broker.pids_of("ray_worker.py")) - killed:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            killed.add(pid)
        return until()

    wait_for(kill, lambda: broker.log)


def test_the_broker_recovers_after_two_replacements_have_died_before_they_registered(account):
    broker, killed = Broker(account), set()
    broker.crash()
    kill_new_workers(broker, killed, until=lambda: len(killed) >= 2)
    broker.wait_for_line("recovered ")
    broker.publish()


def test_the_broker_exits_if_no_replacement_survives(account):
    broker = Broker(account)
    broker.publish()
    broker.crash()
    kill_new_workers(broker, set(), until=lambda: broker.process.poll() is not None)
    assert "matcher 0 cannot be replaced: no progress for " in error_of(broker)


def test_a_deleted_folder_of_ray_is_a_warning_and_ends_the_broker_at_the_next_crash(account):
    broker = Broker(account)
    shutil.rmtree(*ray_folders(account.temporary))
    broker.wait_for_warning("sockets/raylet has been deleted; restart the broker")
    broker.publish()
    broker.crash()
    assert "cannot be replaced: Ray's folder: " in error_of(broker)


@pytest.mark.parametrize("lost", ["SliceActor", "actors.services.web"])
def test_a_new_release_is_a_warning_and_ends_the_broker_at_the_next_crash(wheel, lost):
    with public_folder() as folder, contextlib.closing(Account(folder, install(wheel, folder / "venv"))) as account:
        broker = Broker(account)
        (old,) = site_packages(account.venv).glob("kittiwake-*.dist-info")
        (old / "METADATA").write_text("Metadata-Version: 2.1\nName: kittiwake\nVersion: 99.0\n")
        old.rename(old.with_name("kittiwake-99.0.dist-info"))
        cause = f"Kittiwake {RELEASE} is running, but 99.0 is installed now; restart the broker"
        broker.wait_for_warning(cause)
        broker.publish()
        os.kill(*broker.pids_of(lost), signal.SIGKILL)
        assert cause in error_of(broker)


def test_a_replacement_needs_nothing_else_in_the_home_temporary_or_working_directory(account):
    start = account.write("start/file", "").parent
    broker = Broker(account, cwd=start)
    (folder,) = ray_folders(account.temporary)
    for path in (start, *account.home.glob(".*"), *(set(folder.glob("*/session/*")) - set(folder.rglob("sockets")))):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for pid in (
        *broker.pids_of("CoordinatorActor"),
        *broker.pids_of("SliceActor"),
        *broker.pids_of("actors.services.web"),
    ):
        os.kill(pid, signal.SIGKILL)
    broker.wait_for_line("recovered ")
    broker.publish()
    assert not broker.status()["warnings"]
    assert broker.log.count("the web process") == 1
