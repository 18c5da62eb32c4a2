"""What the scripts of this folder share. Importing it also makes `jetty` of 5ab184aa and `support` of bed5258 importable."""

import json
import sys
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "5ab184aa-0.23.0"))

from jetty import PREVIOUS, Harbour, depot  # noqa: E402, F401
from support import Document, write  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack


def config(name: str) -> str:
    return (HERE / "configs" / name).read_text(encoding="utf-8")


def scaled(folder: Path) -> Harbour:
    """Return the cluster that follows the shipped policy for workers."""
    write(folder / "workers.yaml", config("workers.yaml"))
    return Harbour(folder, config("cluster.yaml"))


async def printed(broker: Harbour, *command: str) -> Document:
    """Return a command's JSON. A busy machine may give the status a warning, and so the exit code 1."""
    return json.loads(await broker.command(*command, "--json", codes=(0, 1)))
