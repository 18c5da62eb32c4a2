"""What the scripts of this folder share. Importing it also makes the shared modules of the earlier releases importable."""

import sys
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
PREVIOUS = HERE.parent / "ff57505-0.19.0"
sys.path.append(str(PREVIOUS))

from yard import depot  # noqa: E402
from support import write  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack
CONFIG = HERE / "configs" / "plant.yaml"
ENDPOINT_PORTS = {"killed": 26997, "postgres": 26996}
"""Of each part's webhook and push service. The phones' URLs are encrypted, so these ports cannot be changed."""


def config(name: str) -> str:
    return (HERE / "configs" / name).read_text(encoding="utf-8")


def plant(part: str, folder: Path, store: str = "", tables: str = "") -> depot.Depot:
    """Return the cluster, on free ports. store, tables: PostgreSQL URLs for its state and for two more sinks."""
    broker = depot.Depot(folder, str(CONFIG), ENDPOINT_PORTS[part], store)
    if tables:
        write(broker.file, broker.file.read_text(encoding="utf-8").replace("sinks:\n", config("tables.yaml").replace("URL", tables)))
    return broker
