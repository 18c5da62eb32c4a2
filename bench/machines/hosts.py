"""Test hosts on one Linux machine, each with its own network interface, processes and disk. Needs root.

The hosts share a bridge with the process that creates them. That process first calls `isolate`, so that nothing here is
visible from outside or outlives it.
"""

import contextlib
import ctypes
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.common.process import process_tree

BRIDGE = "inner"
BRIDGE_ADDRESS = "10.77.0.1"
PUBLIC_ADDRESS = "10.78.0.1"
"""The only address that clients can reach."""
COMMAND_S = 180.0

_UNSHARE = ("unshare", "--net", "--pid", "--mount-proc", "--fork", "--kill-child")
_CLONE_NEWNET = 0x40000000


def isolate(module: str, arguments: Sequence[str]) -> None:
    """Restart this program in new network, process and mount namespaces, unless it already runs in them."""
    if os.environ.get("KITTIWAKE_ISOLATED") is None:
        # The shell is process 1 there, and collects the exit status of orphans.
        command = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-m", module, *arguments]
        os.execvpe("unshare", [*_UNSHARE, *command], os.environ | {"KITTIWAKE_ISOLATED": "1"})
    _ip(
        "link set lo up",
        f"link add {BRIDGE} address 02:00:00:00:00:01 type bridge",
        f"address add {BRIDGE_ADDRESS}/24 dev {BRIDGE}",
        f"link set {BRIDGE} up",
    )


def add_public_address() -> None:
    """Create PUBLIC_ADDRESS for clients that stay in the bridge's network."""
    _ip(f"address add {PUBLIC_ADDRESS}/32 dev lo")


def enter_client_network() -> None:
    """Move the calling thread, and the threads that it starts, to a network that reaches only PUBLIC_ADDRESS."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create the clients' network namespace")
    _ip("link set lo up", "link add eth0 type veth peer name public netns 1")
    _ip("address add 10.78.0.2/24 dev eth0", "link set eth0 up")
    _ip(f"address add {PUBLIC_ADDRESS}/24 dev public", "link set public up", inside=1)


def _ip(*lines: str, inside: int | None = None) -> None:
    prefix = [] if inside is None else ["nsenter", "--net", f"--target={inside}"]
    subprocess.run([*prefix, "ip", "-batch", "-"], input="\n".join(lines), text=True, check=True)


def descendants(processes: Sequence[subprocess.Popen[bytes]]) -> list[int]:
    """Return the pids of these results of `Host.start` and of their descendants, parents first."""
    return [pid for process in processes if process.poll() is None for pid in process_tree(process.pid)]


def kill(pids: Sequence[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Host:
    """A machine that can be cut off from the network, lose power, and boot again with an empty disk.

    Args:
        number: The last part of its IP address.
        work: The folder for its disk and its log. Every host sees its own disk at `work/home`.
        environment: Variables for all its processes.
    """

    def __init__(self, name: str, number: int, work: Path, environment: Mapping[str, str]) -> None:
        self.name = name
        self.address = f"{BRIDGE_ADDRESS.rpartition('.')[0]}.{number}"
        self.home = work / "home"
        self.disk = work / f"{name}.disk"
        self._number = number
        self._log = work / f"{name}.log"
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("RAY_", "XDG_"))}
        self._environment = inherited | {"HOME": str(self.home), "TMPDIR": str(self.home), **environment}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._init = 0
        self._boots = 0

    def boot(self, image: Path) -> None:
        """Start the host with a disk that contains only a copy of the folder `image`, whose `.hosts` adds names."""
        shutil.copytree(image, self.disk)
        self.home.mkdir(exist_ok=True)
        with (self.disk / ".hosts").open("a") as names:
            names.write(f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        self.power_on()

    def power_on(self) -> None:
        """Start the host with the disk that it has."""
        script = (
            'hostname "$0" && mount --bind "$1" "$2" && mount --bind "$2/.hosts" /etc/hosts && echo ready'
            " && exec env --ignore-signal=CHLD sleep infinity"
        )
        command = [*_UNSHARE, "--uts", "sh", "-c", script, self.name, str(self.disk), str(self.home)]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        assert process.stdout is not None
        with process.stdout:
            if (line := process.stdout.readline()) != b"ready\n":
                raise RuntimeError(f"the host {self.name} did not boot: {line.decode()}")
        self._processes, self._init = [process], process_tree(process.pid)[1]
        self._boots += 1
        peer = f"eth0 address 02:00:00:00:00:{self._number:02x} netns {self._init}"
        _ip(f"link add {self._link} up master {BRIDGE} type veth peer name {peer}")
        _ip("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up", inside=self._init)

    @property
    def _link(self) -> str:
        return f"{self.name}-{self._boots}"

    def cut_off(self) -> None:
        """Drop all packets to and from the host. Its interface stays up, so its processes see only silence."""
        _ip(f"link set {self._link} nomaster")

    def reconnect(self) -> None:
        _ip(f"link set {self._link} master {BRIDGE}")

    def power_off(self) -> None:
        """Cut the host off, so that no peer sees a connection close. Then kill its processes."""
        self.cut_off()
        os.kill(self._init, signal.SIGKILL)
        for process in reversed(self._processes):
            process.wait()

    def destroy(self) -> None:
        """Switch the host off, and delete its disk."""
        self.power_off()
        shutil.rmtree(self.disk)

    def run(self, *command: str) -> str:
        """Run a command in the host's home directory, and return its output. Raises RuntimeError if it fails."""
        done = subprocess.run(
            self._inside(command), env=self._environment, capture_output=True, text=True, timeout=COMMAND_S
        )
        if done.returncode:
            raise RuntimeError(f"`{shlex.join(command)}` failed on {self.name}: {done.stdout}{done.stderr}")
        return done.stdout

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Run a command in the background, and append its output to the host's log."""
        with self._log.open("ab") as log:
            self._processes.append(
                subprocess.Popen(self._inside(command), env=self._environment, stdout=log, stderr=log)
            )
        return self._processes[-1]

    def _inside(self, command: Sequence[str]) -> list[str]:
        namespaces = ("--net", "--pid", "--mount", "--uts")
        return ["nsenter", f"--target={self._init}", *namespaces, "env", f"--chdir={self.home}", *command]
