"""Detects whether a process is a systemd service, reports its readiness, and stops that service."""

import logging
import os
import socket
import subprocess
from pathlib import Path
from typing import NamedTuple

STARTS_AGAIN = ("always", "on-success")
"""Values of a unit's `Restart` setting that restart it even after a clean exit."""
SYSTEMD_S = 30.0
"""Timeout for `systemctl`, whose `stop` waits until the service has exited."""
NOTIFY_S = 5.0

log = logging.getLogger("kittiwake")


def notify_ready() -> None:
    """Report to the service manager that clients can connect, if it waits for that (`Type=notify`)."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.settimeout(NOTIFY_S)
                sender.sendto(b"READY=1", f"\0{address[1:]}" if address.startswith("@") else address)
        except OSError as error:
            log.warning("the service manager at NOTIFY_SOCKET=%s cannot be notified: %s", address, error)


class Service(NamedTuple):
    unit: str
    own: bool
    """Whether it is a user service rather than a system service."""
    again: bool
    """Whether systemd restarts it after a clean exit."""

    @property
    def stop(self) -> list[str]:
        """The command that stops the service without a restart."""
        return ["systemctl", *(["--user"] if self.own else []), "stop", self.unit]


def service_of(pid: int, processes: Path = Path("/proc")) -> Service | None:
    """Return the systemd service whose main process has this pid, or None."""
    try:
        groups = (processes / str(pid) / "cgroup").read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    path = next((line.split(":", 2)[2] for line in groups if line.startswith(("0::", "1:name=systemd:"))), "")
    unit = path.rpartition("/")[2]
    if not unit.endswith(".service"):
        return None
    own = "/user@" in path
    asked = ["systemctl", *(["--user"] if own else []), "show", "--property=MainPID,Restart", unit]
    try:
        done = subprocess.run(asked, capture_output=True, text=True, timeout=SYSTEMD_S, check=False)
    except OSError, subprocess.TimeoutExpired:
        return None
    facts = dict(line.split("=", 1) for line in done.stdout.splitlines() if "=" in line)
    if facts.get("MainPID") != str(pid):
        return None  # the process is only a child of a service, such as a cron job
    return Service(unit, own, facts.get("Restart") in STARTS_AGAIN)


def stay_ended(service: Service) -> bool:
    """Stop a service so that systemd does not restart it, and return whether that succeeded."""
    try:
        done = subprocess.run([*service.stop, "--no-ask-password"], capture_output=True, timeout=SYSTEMD_S, check=False)
    except OSError, subprocess.TimeoutExpired:
        return False
    return done.returncode == 0
