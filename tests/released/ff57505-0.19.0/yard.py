"""What the scripts of this folder share. Importing it also makes `depot` of 7c282db and `support` of bed5258 importable."""

import sys
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
PREVIOUS = HERE.parent / "7c282db-0.18.1"
sys.path.append(str(PREVIOUS))

import depot  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack
CONFIG = HERE / "configs" / "yard.yaml"


def yard(folder: Path, store: str = "") -> depot.Depot:
    """Return the cluster, on free ports. store: a PostgreSQL URL."""
    return depot.Depot(folder, str(CONFIG), 0, store)
