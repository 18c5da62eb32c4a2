"""Runs a broker from the installed wheel, and finds its processes and files."""

import contextlib
import json
import os
import signal
from pathlib import Path

from actors.broker.process.process_table import command_of, with_descendants
from actors.broker.startup.ray_folder import PREFIX
from bench.common.process import free_ports
from tests.support.processes import PATIENT, lives
from tests.support.waiting import wait_for


class Server:
    """A long-running command of an account, in a process group of its own, which has printed `ready`."""

    def __init__(self, account, *words, ready="Ctrl-C ends it", **options):
        self.account, self._log = account, account.home / f"{words[0]}.log"
        with self._log.open("w") as file:
            self.process = account.popen(["kittiwake", *words], stdout=file, stderr=file, process_group=0, **options)
        self.wait_for_line(ready)

    @property
    def log(self):
        return self._log.read_text()

    def wait_for_line(self, text):
        wait_for(lambda: text in self.log or self.process.poll() is not None, lambda: self.log)
        assert text in self.log

    def family(self):
        return list(filter(lives, with_descendants([self.process.pid])))

    def pids_of(self, word):
        return [pid for pid in self.family() if word in command_of(pid).partition(" --")[0]]

    def signal_all(self, number):
        """Signal the command last, so that the others have had the signal before it can stop them."""
        for pid in reversed(self.family()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def exit_code(self):
        wait_for(lambda: self.process.poll() is not None, lambda: self.log)
        return self.process.returncode


def settings_of(account, port):
    return {
        "data_directory": str(account.home / "data"),
        "client_port": {"port": port},
        "mqtt": {"enabled": False},
        "metrics": {"port": 0},
        "web": {"port": 0},
        "output": {"path": "output", "all": True},
        "timing": {"role_lost_ms": PATIENT.role_lost_ms},
    }


class Broker(Server):
    """`kittiwake up` or `kittiwake edge`, with a matched output."""

    def __init__(self, account, command="up", settings=None, **options):
        self.data, self.port = account.home / "data", free_ports(1)
        self.url = f"kittiwake://127.0.0.1:{self.port}"
        self.config = account.write("broker.yaml", json.dumps(settings_of(account, self.port) | (settings or {})))
        super().__init__(account, command, "--config", self.config, **options)

    def status(self):
        done = self.account.run(["kittiwake", "status", "--json", "--config", self.config])
        return json.loads(done.stdout or "{}")

    def publish(self):
        self.account.printed(["kittiwake", "pub", "--url", self.url, '{"no2": 95}'])

    def crash(self):
        """Kill the process that holds the slices."""
        os.kill(self.status()["members"][0]["pid"], signal.SIGKILL)

    def wait_for_warning(self, text):
        wait_for(lambda: text in str(self.status().get("warnings")), self.status)

    def assert_ended(self, code):
        """Wait for the exit, and check that it has left no process, and that the output is sealed."""
        assert self.exit_code() == code, self.log
        wait_for(lambda: not self.account.pids(), lambda: list(map(command_of, self.account.pids())))
        files = [path for path in (self.data / "output").rglob("*") if path.is_file()]
        assert [path for path in files if path.suffix == ".parquet"], files
        assert not list(self.data.rglob("wal-*"))
        assert not (self.data / "run.json").exists()


def ray_folders(parent):
    return sorted(Path(parent).glob(f"{PREFIX}*"))
