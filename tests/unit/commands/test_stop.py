"""`kittiwake stop` with real processes: cluster selection, waiting for shutdown, and output."""

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner, Result

import actors.broker.clients.admin_client
import actors.tools.commands.stop
from actors.broker.startup.run_files import RunFile, read_run_file, run_path, started_at, write_run_file
from actors.broker.startup.services import Service, service_of, stay_ended
from actors.cli import main
from cluster.config import Config
from cluster.errors import KittiwakeError

ENDS = "signal.signal(signal.SIGINT, lambda *_: (os.unlink({path!r}), os._exit(0)))"
"""A signal handler that mimics `kittiwake up`: remove the run file, then exit."""
KILLED = "signal.signal(signal.SIGINT, lambda *_: os._exit(1))"
DEAF = "signal.signal(signal.SIGINT, signal.SIG_IGN)"

Start = Callable[..., tuple[Config, "subprocess.Popen[bytes]"]]


@pytest.fixture(autouse=True)
def members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Use an empty home directory; return the list of process ids that the fake coordinator reports."""
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    pids: list[int] = []

    class Admin:
        async def status(self) -> dict[str, Any]:
            if not pids:
                raise KittiwakeError("the coordinator does not answer")
            return {"coordinator": {"pid": pids[0]}, "members": [{"pid": pid} for pid in pids[1:]]}

    monkeypatch.setattr(actors.broker.clients.admin_client, "open_admin", lambda config: Admin())
    return pids


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts a process with a run file, posing as a running cluster."""
    processes = []

    def started(name: str, at_signal: str = ENDS) -> tuple[Config, subprocess.Popen[bytes]]:
        config = Config(name=name, data_directory=str(tmp_path / name))
        program = f"import os, signal, time; {at_signal.format(path=str(run_path(config)))}; print(flush=True)"
        # Python would handle a signal that arrives just before one long sleep only after that sleep.
        waiting = "for _ in range(6000): time.sleep(0.1)"
        process = subprocess.Popen([sys.executable, "-c", f"{program}\n{waiting}"], stdout=subprocess.PIPE)
        processes.append(process)
        assert process.stdout is not None
        process.stdout.readline()
        write_run_file(config, RunFile(name, process.pid, "127.0.0.1", 1, "00", ["kittiwake://127.0.0.1:7500"]))
        return config, process

    yield started
    for process in processes:
        process.kill()
        process.communicate()


def stop(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["stop", *arguments], catch_exceptions=False)


def test_it_ends_the_one_that_runs_and_waits_for_its_processes(start: Start, members: list[int]) -> None:
    config, process = start("lab")
    with subprocess.Popen([sys.executable, "-c", "import time; time.sleep(0.1)"]) as member:
        members += [member.pid, process.pid]
        result = stop()
        assert started_at(member.pid) is None
    assert result.exit_code == 0
    assert process.wait() == 0
    first, last = result.stderr.splitlines()
    assert first == f"kittiwake: ending cluster 'lab' (process {process.pid})"
    assert last.startswith("kittiwake: cluster 'lab' and its ")
    assert last.endswith(f"; the next start resumes from {config.directory}")
    assert result.stdout == ""


def test_stop_reports_that_no_cluster_runs(tmp_path: Path) -> None:
    assert stop().exit_code == 1
    assert stop().stderr == "Error: no cluster runs here (`kittiwake up` starts one)\n"
    mine = tmp_path / "mine.yaml"
    mine.write_text(f"name: mine\ndata_directory: {tmp_path / 'data'}\n")
    result = stop("--config", str(mine))
    assert result.exit_code == 1
    assert result.stderr.startswith("Error: no cluster 'mine' runs here, with data in ")


def test_of_several_one_has_to_be_named(start: Start) -> None:
    (_, lab), (_, roof) = start("lab"), start("roof")
    result = stop()
    assert result.exit_code == 1
    assert [line.split()[0] for line in result.stderr.splitlines()] == ["Error:", "lab", "roof"]
    assert stop("roof").exit_code == 0
    assert (lab.poll(), roof.wait()) == (None, 0)
    assert stop("--config", "lab").exit_code == 0
    assert stop("lab", "--config", "lab").exit_code == 2


@pytest.mark.full
def test_what_is_ending_is_not_signalled_again(start: Start) -> None:
    config, process = start("lab", KILLED)
    run = msgspec.structs.replace(read_run_file(config), ending=True)
    run_path(config).write_bytes(msgspec.json.encode(run))
    asked = subprocess.Popen(
        [sys.executable, "-m", "actors.cli", "stop"], stderr=subprocess.PIPE, text=True, cwd=Path(__file__).parents[3]
    )
    assert asked.stderr is not None
    assert asked.stderr.readline() == "kittiwake: cluster 'lab' is ending already\n"
    assert process.poll() is None
    run_path(config).unlink()
    process.terminate()
    process.wait()
    assert asked.wait() == 0
    asked.stderr.close()


def test_one_that_did_not_put_its_things_away_is_a_failure(start: Start) -> None:
    start("lab", KILLED)
    result = stop()
    assert result.exit_code == 1
    assert "did not shut down cleanly; `kittiwake up` resumes" in result.stderr


def test_a_signal_ends_the_waiting_alone(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    _, process = start("lab", DEAF)
    looked = actors.tools.commands.stop.is_process

    def look(run: RunFile) -> bool:
        signal.raise_signal(signal.SIGINT)
        return looked(run)

    monkeypatch.setattr(actors.tools.commands.stop, "is_process", look)
    monkeypatch.setattr(actors.tools.commands.stop, "_signal", lambda one: None)
    result = stop()
    assert (result.exit_code, result.stderr) == (130, "kittiwake: cluster 'lab' is still stopping\n")
    assert process.poll() is None


@pytest.mark.parametrize("stays", [True, False])
def test_a_service_that_would_be_started_again_is_stopped_for_good(
    start: Start, stays: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    start("lab")
    asked = []
    monkeypatch.setattr(actors.tools.commands.stop, "service_of", lambda pid: Service("lab.service", True, True))
    monkeypatch.setattr(actors.tools.commands.stop, "stay_ended", lambda service: asked.append(service) or stays)
    result = stop()
    assert len(asked) == 1
    assert result.exit_code == (0 if stays else 1)
    assert ("`systemctl --user stop lab.service` ends it for good" in result.stderr) is not stays


@pytest.mark.parametrize(
    ("group", "restart", "expected"),
    [
        ("0::/system.slice/lab.service", "on-failure", Service("lab.service", False, False)),
        (
            "0::/user.slice/user-7.slice/user@7.service/app.slice/lab.service",
            "always",
            Service("lab.service", True, True),
        ),
        ("2:cpu:/\n1:name=systemd:/system.slice/lab.service", "always", Service("lab.service", False, True)),
        ("0::/user.slice/user-7.slice/session-1.scope", "always", None),
        ("0::/", "always", None),
    ],
)
def test_what_systemd_runs_is_known(
    group: str, restart: str, expected: Service | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A fake `systemctl` replies and records its arguments."""
    command = tmp_path / "systemctl"
    command.write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/asked\necho MainPID=42\necho Restart={restart}\n')
    command.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin:/usr/bin")
    for pid in (42, 43):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "cgroup").write_text(group + "\n")
    assert service_of(42, tmp_path) == expected
    assert service_of(43, tmp_path) is None, "it was started by a service, and is not the service"
    assert service_of(44, tmp_path) is None
    if expected is not None:
        assert stay_ended(expected)
        user = "--user " if expected.own else ""
        assert (tmp_path / "asked").read_text().splitlines()[-1] == f"{user}stop lab.service --no-ask-password"
