"""Compare what this checkout offers with what 2c1f895 has added to the earlier releases.

    uv run python compare.py [--write]           as the script of ff57505, which does the work
    ... | uv run python compare.py --keys NAME [--write]
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from plant import HERE, PREVIOUS, config, depot  # noqa: E402
from support import Broken, earlier, write  # noqa: E402

SURFACE = HERE / "surface.json"

if "--keys" in sys.argv:
    first = earlier("compare")
    first.SURFACE = SURFACE
    sys.exit(first.main())

previous = depot.script(PREVIOUS / "compare.py")
base = previous.previous.before  # the script of bed5258
previous.SURFACE = previous.previous.SURFACE = base.old.SURFACE = SURFACE
base.OTHER_NAMES |= {"cluster.admin": {"Admin": ["mute"]}, "kittiwake.testing": {"LocalCluster": ["run", "url"]}}
check_earlier_files = base.check_files


def check_files(folder: Path) -> dict[str, str]:
    check_earlier_files(folder)
    write(folder / "every-key.yaml", config("every-key.yaml"))
    try:
        base.call("config", "check", folder / "every-key.yaml")
    except Broken as error:
        return {"every-key.yaml": str(error)}
    return {"every-key.yaml": "valid"}


base.check_files = check_files


def record() -> int:
    """Write surface.json, with only what no earlier release has like this. ff57505 has added only a command."""
    previous.record()
    now, known = (json.loads(one.read_text(encoding="utf-8")) for one in (SURFACE, PREVIOUS / "surface.json"))
    now["commands"] = {name: one for name, one in now["commands"].items() if one != known["commands"].get(name)}
    base.old.save(now)
    return 0


if __name__ == "__main__":
    sys.exit(record() if sys.argv[1:] == ["--write"] else base.main())
