"""systemd: whether a process is a service of it, and how to have a service stay ended."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import NamedTuple

STARTS_AGAIN = ("always", "on-success")
"""Values of a unit's `Restart` with which systemd starts it again after a clean end."""
SYSTEMD_S = 30.0
"""How long systemd may take to answer; it waits for what it ends."""


class Service(NamedTuple):
    """A systemd unit. own: of the user's systemd, not the machine's. again: systemd restarts it after a clean end."""

    unit: str
    own: bool
    again: bool

    @property
    def stop(self) -> list[str]:
        """The command that ends it for good."""
        return ["systemctl", *(["--user"] if self.own else []), "stop", self.unit]


def service_of(pid: int, processes: Path = Path("/proc")) -> Service | None:
    """Return the service whose main process this is; None if it is none, or there is no systemd."""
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
    except (OSError, subprocess.TimeoutExpired):
        return None
    facts = dict(line.split("=", 1) for line in done.stdout.splitlines() if "=" in line)
    if facts.get("MainPID") != str(pid):
        return None  # a service has started the process, as cron does its jobs; it is none itself
    return Service(unit, own, facts.get("Restart") in STARTS_AGAIN)


def stay_ended(service: Service) -> bool:
    """Keep systemd from restarting a service that has just ended; tell whether that worked."""
    try:
        done = subprocess.run([*service.stop, "--no-ask-password"], capture_output=True, timeout=SYSTEMD_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return False
    return done.returncode == 0
