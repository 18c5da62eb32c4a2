"""Generates the systemd units of a cluster on several machines: Ray's head, a node, and `kittiwake up`."""

import getpass
import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path

from actors.tools.commands.failures import CommandFailure
from cluster.config import load_config
from cluster.helpers.installation import CONFIGS, installed_name

ROLES = ("head", "node", "up")
RAY_PORT = 6379

UNIT = """\
# Save as /etc/systemd/system/{name}.service. See docs/how-to/run-on-several-machines.md.
[Unit]
Description=Kittiwake: {description}
{dependencies}
# Keep trying, because the machines and PostgreSQL may start in any order.
StartLimitIntervalSec=0

[Service]
Type=notify
TimeoutStartSec=infinity
User={user}
{environment}
# An optional file for further variables, such as those for Redis or S3.
EnvironmentFile=-{folder}/service.env
{service}
RestartSec=3
LimitNOFILE=524288
{install}"""

RAY = """\
# Further options are those of `ray start`.
ExecStart={command}
Restart=always
StateDirectory={name}
StateDirectoryMode=0700
TimeoutStopSec=10
# The cluster replaces a process that the kernel has killed for lack of memory.
OOMPolicy=continue"""

UP = """\
# Starts the cluster unless it runs, and again if its coordinator is gone. Stopping this unit does not stop the cluster.
ExecStart={command}
ExecReload={reload}
Restart=on-failure
SuccessExitStatus=143"""

NETWORK = "Wants=network-online.target\nAfter=network-online.target"
INSTALL = "\n[Install]\nWantedBy=multi-user.target\n"


def machine_unit(role: str, path: Path, up: str, reload: str) -> str:
    """Return the system unit for one of ROLES. Raises CommandFailure if the configuration does not name Ray's head.

    A head on another port than Ray's default gives the units other names and folders, so that two Ray clusters can run
    on the same machines during an upgrade.

    Args:
        path: The absolute path of the configuration file.
        up: The command line of `kittiwake up`, escaped for systemd.
        reload: The same for `kittiwake reload`.
    """
    config = load_config(path, reads_areas=False)
    head = re.fullmatch(r"[^/]+:(\d+)", config.ray.address or "")
    if head is None or not config.is_detached:
        raise CommandFailure(f"--role needs store.url in {path}, and the HOST:PORT of Ray's head in ray.address")
    suffix = "" if int(head[1]) == RAY_PORT else f"-{head[1]}"
    name, folder = f"kittiwake-{role}{suffix}", str(path.parent).replace("%", "%%")
    ray_settings = (CONFIGS / "ray.env").read_text(encoding="utf-8")
    environment = [f"Environment={one}" for one in re.findall(r"^\w+=\S+", ray_settings, re.M)]
    if role == "up":
        node = f"kittiwake-node{suffix}.service"
        description, dependencies = "starts the cluster", f"After={node}\nPartOf={node}"
        service = UP.format(command=up, reload=reload)
    else:
        if role == "head":
            description, dependencies = "Ray's head", NETWORK
            options = ["--head", f"--port={head[1]}", "--num-cpus=0", "--include-dashboard=false"]
            environment.append(f"Environment=RAY_external_storage_namespace={config.name}-{head[1]}")
        else:
            description, dependencies = "a Ray node", f"{NETWORK}\nWants=kittiwake-up{suffix}.service"
            options = [f"--address={head[0]}"]
        options += ["--min-worker-port=0", "--max-worker-port=0", "--dashboard-agent-listen-port=0"]  # any free ports
        program = unit_words([sys.executable, "-P", "-m", installed_name("actors.broker.startup.ray_service")])
        service = RAY.format(command=f"{program} %S/{name} {unit_words(options)}", name=name)
    return UNIT.format(
        name=name,
        description=description,
        dependencies=dependencies,
        user=getpass.getuser(),
        folder=folder,
        environment="\n".join(environment),
        service=service,
        install="" if role == "up" else INSTALL,
    )


def unit_words(words: Iterable[str]) -> str:
    """Return a command line for a unit, with `%` and `$` escaped for systemd."""
    return " ".join(shlex.quote(word).replace("%", "%%").replace("$", "$$") for word in words)
