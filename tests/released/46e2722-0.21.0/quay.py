"""What the scripts of this folder share. Importing it also makes `depot` of 7c282db and `support` of bed5258 importable."""

import sys
from dataclasses import dataclass
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
PREVIOUS = HERE.parent / "7c282db-0.18.1"
sys.path.append(str(PREVIOUS))

import depot  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack


@dataclass
class Report:
    truck: str
    faults: list[str] | None = None
    axles: list[list[int]] | None = None
    options: dict[str, int] | None = None




def config(name: str) -> str:
    return (HERE / "configs" / name).read_text(encoding="utf-8")


def quay(folder: Path, store: str = "") -> depot.Depot:
    """Return the cluster, on free ports. store: a PostgreSQL URL."""
    return depot.Depot(folder, str(HERE / "configs" / "quay.yaml"), 0, store)
