"""Runs Kittiwake as on an ordinary host: from a wheel outside the checkout, as a user who is not root.

    def test_something(account):
        config = account.write("broker.yaml", json.dumps({"client_port": {"port": free_ports(1)}}))
        broker = account.popen(["kittiwake", "up", "--config", config], stderr=subprocess.PIPE, start_new_session=True)
        ...
        assert account.run(["kittiwake", "status", "--config", config]).returncode == 0

The wheel is built and installed once per run. Its dependencies are links to those of the running environment, and the
checkout is not importable. A test that changes the installation makes its own: `Account(folder, install(wheel, venv))`,
with both folders in a `public_folder()`.

If the tests run as root, the commands run as `nobody`, who cannot enter `tmp_path`. Keep their files in the account's
folders, and create them with `Account.write`, or pass them to `Account.own`.
"""

import contextlib
import os
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from actors.broker.process.process_table import with_descendants
from tests.support.manual import ROOT
from tests.support.processes import BENCHMARK_S, TAIL, end
from tests.support.waiting import wait_for

NOBODY = 65534
IDENTITY: dict[str, Any] = {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}
"""The arguments of `Popen` that drop root's privileges."""
_MARK = "TESTS_ACCOUNT"
"""An environment variable that all descendants of an account's commands inherit, so that orphans are found."""

Command = Sequence[str | Path]


@contextlib.contextmanager
def public_folder() -> Iterator[Path]:
    """Provide a temporary folder that every user can enter. Its path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="kw-", ignore_cleanup_errors=True) as name:
        os.chmod(name, 0o755)
        yield Path(name)


def _is_reachable(path: Path) -> bool:
    return not IDENTITY or all(folder.stat().st_mode & stat.S_IXOTH for folder in path.resolve().parents)


def _link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy(source, target)


def site_packages(venv: Path) -> Path:
    """Return the folder of a virtual environment's packages."""
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(venv)}))


def install(requirement: str | Path, venv: Path) -> Path:
    """Create a virtual environment with a wheel or a `git+file://` URL installed in it, and return it."""
    if not _is_reachable(Path(sys.executable)):
        pytest.skip(f"only root can run {Path(sys.executable).resolve()}: use a Python outside root's home")
    python = Path(sys.executable).resolve()  # pyenv's link to it may be in root's home
    subprocess.run(["uv", "venv", "-q", "--python", python, venv], check=True, umask=0o022)
    options = ["--python", venv / "bin/python", "--no-deps", "--link-mode", "copy", "--compile-bytecode"]
    subprocess.run(["uv", "pip", "install", "-q", *options, requirement], cwd=ROOT, check=True, umask=0o022)
    for source in site_packages(Path(sys.prefix)).iterdir():
        target = site_packages(venv) / source.name
        if "kittiwake" in source.name or source.suffix == ".pth" or target.exists():
            continue
        if _is_reachable(source):
            target.symlink_to(source)
        elif source.is_dir():
            shutil.copytree(source, target, copy_function=_link_or_copy)
        else:
            _link_or_copy(source, target)
    # The account cannot write the dependencies' bytecode, and each of its processes would compile them again.
    modules = "aiohttp.web, click, llvmlite.binding, prometheus_client, pyarrow.parquet, ray, uvloop, websockets, yaml"
    subprocess.run([venv / "bin/python", "-I", "-c", f"import {modules}"], check=True, umask=0o022)
    return venv


class Account:
    """A user who is not root, with empty folders and an installation on the `PATH`. Call `close` at the end."""

    def __init__(self, folder: Path, venv: Path) -> None:
        self.venv = venv
        self.home = folder / "home"
        self.work = folder / "work"
        """The working directory of the commands."""
        self.temporary = folder / "tmp"
        for one in (self.home, self.work, self.temporary):
            one.mkdir(parents=True)
            self.own(one)
        self.environment = {
            "PATH": os.pathsep.join([str(venv / "bin"), os.defpath]),
            "HOME": str(self.home),
            "TMPDIR": str(self.temporary),
            "LANG": "C.UTF-8",
            _MARK: str(folder),
        }
        """The whole environment of the commands. Nothing is inherited from the tests."""
        self._started: list[subprocess.Popen[Any]] = []

    def own(self, path: Path) -> Path:
        """Make the user the owner of a file, or of a folder with its content, and return the path."""
        if IDENTITY:
            for one in (path, *path.rglob("*")):
                os.chown(one, NOBODY, NOBODY, follow_symlinks=False)
        return path

    def write(self, name: str, text: str) -> Path:
        """Write a file of the user in the working directory, with the folders in `name`, and return its path."""
        path = self.work / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        self.own(self.work / Path(name).parts[0])
        return path

    def popen(
        self, command: Command, *, environment: Mapping[str, str | None] | None = None, **options: Any
    ) -> subprocess.Popen[Any]:
        """Start a command as the user. `kittiwake` and `python` are those of the installation.

        Args:
            environment: Changes to the account's environment. None removes a variable.
            options: Any arguments of `Popen`. By default, stdin is /dev/null, and pytest captures the output.
        """
        changed = {**self.environment, **(environment or {})}
        variables = {name: value for name, value in changed.items() if value is not None}
        defaults = {"cwd": self.work, "env": variables, "stdin": subprocess.DEVNULL, **IDENTITY}
        self._started.append(subprocess.Popen(command, **defaults | options))
        return self._started[-1]

    def run(
        self, command: Command, *, timeout_s: float = BENCHMARK_S, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, and return its exit code and output. `options` are those of `popen`."""
        # Pipes would stay open as long as any descendant lives.
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            code = self.popen(command, **{"stdout": out, "stderr": err, **options}).wait(timeout_s)
            for file in (out, err):
                file.seek(0)
            return subprocess.CompletedProcess(command, code, out.read(), err.read())

    def printed(self, command: Command, **options: Any) -> str:
        """Run a command like `run`, and return its stdout. Fail the test unless it exits with 0."""
        done = self.run(command, **options)
        tails = f"stdout:\n{done.stdout[-TAIL:]}\nstderr:\n{done.stderr[-TAIL:]}"
        assert done.returncode == 0, f"{command}: exit status {done.returncode}\n{tails}"
        return done.stdout

    def pids(self) -> list[int]:
        """Return the live processes that stem from the account's commands, including orphans."""
        mark, found = f"{_MARK}={self.environment[_MARK]}".encode(), []
        for path in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if mark in path.read_bytes().split(b"\0"):
                    found.append(int(path.parent.name))
        return sorted(set(with_descendants(found)))  # a process that sets its title may overwrite its environment

    def close(self) -> None:
        """Kill what is left of the account's commands, and close the pipes to them."""
        for process in self._started:
            end(process)
            for stream in filter(None, (process.stdin, process.stdout, process.stderr)):
                with contextlib.suppress(OSError):
                    stream.close()

        def kill_orphans() -> list[int]:
            for pid in (pids := self.pids()):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return pids

        wait_for(lambda: not kill_orphans(), lambda: f"still running: {self.pids()}")


@pytest.fixture(scope="session")
def wheel() -> Iterator[Path]:
    """The wheel of this checkout."""
    with public_folder() as folder:
        subprocess.run(["uv", "build", "-q", "--wheel", "-o", folder], cwd=ROOT, check=True, umask=0o022)
        yield next(folder.glob("*.whl"))


@pytest.fixture(scope="session")
def installation(wheel: Path) -> Path:
    """A virtual environment with the wheel. All tests share it, so none may change it."""
    return install(wheel, wheel.with_name("venv"))


@pytest.fixture
def account(installation: Path) -> Iterator[Account]:
    """A fresh account that uses the shared installation. Its processes are killed after the test."""
    with public_folder() as folder, contextlib.closing(Account(folder, installation)) as created:
        yield created
