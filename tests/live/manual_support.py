"""Types the manual's commands into terminals, as its reader does.

The reader differs from a person in these ways: it installs nothing, its servers listen on loopback, and free ports
replace the ones in the pages.
"""

import os
import re
import sys
from pathlib import Path

from bench.common.process import free_ports
from tests.live.support import Terminal
from tests.support.manual import page
from tests.support.processes import end
from tests.support.waiting import wait_for

INSTALLATION = re.compile(r"^(python3 -m venv|\. venv/|pip ).*\n", re.MULTILINE)
ADDRESSES = re.compile(r"192\.0\.2\.7|192\.168\.1\.2|0\.0\.0\.0")
PORTS = ("7400", "1883", "8883", "7380", "8099", "7500")


class Reader:
    """Works in one folder, and keeps the variables that it has exported outside the broker's terminal."""

    def __init__(self, folder, postgres_url):
        self.folder, self.postgres_url = folder, postgres_url
        first = free_ports(2 * len(PORTS))
        self.ports = {port: str(first + 2 * index) for index, port in enumerate(PORTS)}
        self._free_mqtt_port = self.ports["1883"]
        self.broker = None
        """The terminal of the running broker."""
        self._exports = ""
        self._terminals = []

    def read(self, name):
        return ADDRESSES.sub("127.0.0.1", INSTALLATION.sub("", page(name)))

    def with_ports(self, text):
        return re.sub(rf"\b({'|'.join(PORTS)})\b", lambda found: self.ports[found[0]], text)

    def start(self, commands, elsewhere=None):
        """Start commands in a new terminal. The folder `elsewhere` stands for another machine."""
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = os.environ | {"PATH": path, "no_proxy": "127.0.0.1"}
        if elsewhere:  # commands find the brokers of their machine through this folder
            environment["XDG_STATE_HOME"] = str(elsewhere / "state")
        script = self.with_ports(commands if elsewhere else self._exports + commands)
        self._terminals.append(Terminal(script, elsewhere or self.folder, environment, len(self._terminals)))
        return self._terminals[-1]

    def run(self, commands, elsewhere=None):
        """Run commands, which must succeed, and return the lines of their output."""
        lines = self.start(commands, elsewhere).output()
        self._exports += "".join(f"{line}\n" for line in commands.splitlines() if line.startswith("export "))
        return lines

    def subscribe(self, command):
        terminal = self.start(command)
        terminal.wait_until_it_prints("subscribed")
        return terminal

    def start_broker(self, commands):
        """Run commands that end with `kittiwake up`. The sections `mqtt` and `client_port` stay as written."""
        others = "data_directory: data\nweb: {port: 7380}\nmetrics: {port: 0}\n"
        commands = commands.replace("data_directory: data\n", others)
        self.broker = self.start(commands.replace("kittiwake up", "exec kittiwake up --port 7400"))
        for text in ("Ctrl-C ends it", "MQTT clients connect", "the console"):
            self.broker.wait_until_it_prints(text)
        # Without `mqtt.port`, the broker chooses the port, and the pages ask the reader to use the printed one.
        printed = re.search(r"mqtt://127.0.0.1:(\d+)", self.broker.messages())
        self.ports["1883"] = printed[1] if printed else self._free_mqtt_port

    def stop_broker(self):
        if self.broker:
            self.broker.process.terminate()
            self.broker.output()
            self.broker = None

    def add_settings(self, example):
        """Paste a section into `broker.yaml`, or only its keys if the file has the section already."""
        path, example = self.folder / "broker.yaml", self.with_ports(example)
        text, heading = path.read_text("utf-8"), f"\n{example.splitlines()[0]}\n"
        path.write_text(text.replace(heading, f"\n{example}") if heading in text else text + example, "utf-8")

    def close(self):
        for terminal in self._terminals:
            end(terminal.process)


def first_lines(terminal, count):
    """Wait for some lines from a command that does not end, end it, and return all its lines."""
    wait_for(lambda: terminal.output_so_far().count("\n") >= count, terminal.messages)
    end(terminal.process)
    return terminal.output_so_far().splitlines()
