"""Runs a flow in headless Node-RED, which `.ci/node-clients` installs."""

import contextlib
import json
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from bench.common.servers import LOOPBACK, serving, unused_port

PREFIX = Path(sys.prefix, "node")
NODE = shutil.which("node", path=Path(sys.prefix, "bin")) or "node"  # see .ci/toolchain


def is_installed() -> bool:
    return (PREFIX / "installed").exists()


@contextlib.contextmanager
def node_red(directory: Path, nodes: Iterable[Mapping[str, object]]) -> Iterator[int]:
    """Run these nodes, whose tab is `tab`, and yield the HTTP port. The flow starts shortly after the port opens."""
    port = unused_port()
    (directory / "flows.json").write_text(json.dumps([{"id": "tab", "type": "tab"}, *nodes]))
    settings = {"httpAdminRoot": False, "uiHost": LOOPBACK, "uiPort": port, "credentialSecret": False}
    (directory / "settings.js").write_text(f"module.exports = {json.dumps(settings)}")
    command = [NODE, PREFIX / "node_modules/node-red/red.js", "--no-telemetry", "--userDir", directory, "flows.json"]
    with serving(command, (LOOPBACK, port), cwd=directory):
        yield port
