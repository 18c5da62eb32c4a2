"""Compare what this checkout offers with what 46e2722 has added to the earlier releases.

    uv run python compare.py [--write]           as the script of 7c282db, which does the work
    ... | uv run python compare.py --keys NAME [--write]
"""

from __future__ import annotations

import json
import runpy
import sys
from pathlib import Path

sys.dont_write_bytecode = True
SURFACE = Path(__file__).resolve().with_name("surface.json")

if "--keys" in sys.argv:  # this needs no more imports
    main = runpy.run_path(str(SURFACE.parents[1] / "a79fd62" / "compare.py"))["main"]
    main.__globals__["SURFACE"] = SURFACE
    sys.exit(main())

from quay import PREVIOUS, config, depot  # noqa: E402
from support import Broken, Document, write  # noqa: E402

previous = depot.script(PREVIOUS / "compare.py")
base = previous.before  # the script of bed5258
previous.SURFACE = base.old.SURFACE = SURFACE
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


async def no_routes(_: Path) -> Document:
    return {"http": {}, "ngsi": {}}


def record() -> int:
    """Write surface.json, with only what no earlier release has like this."""
    previous.record()
    now = json.loads(SURFACE.read_text(encoding="utf-8"))
    for release in ("7c282db-0.18.1", "ff57505-0.19.0", "2c1f895-0.20.0", "3efb900-0.20.9"):
        known = json.loads((SURFACE.parents[1] / release / "surface.json").read_text(encoding="utf-8"))
        pairs = [(now[name], known[name]) for name in now.keys() - {"documents", "files", "python"}]
        for ours, theirs in (*pairs, *((some, known["python"].get(name, {})) for name, some in now["python"].items())):
            for key in [key for key in ours if key != "alerts" and ours[key] == theirs.get(key)]:
                del ours[key]
        now["dashboards"]["alerts"] = sorted(set(now["dashboards"]["alerts"]) - set(known["dashboards"]["alerts"]))
    base.old.save(now)
    return 0


if __name__ == "__main__":
    if sys.argv[1:] == ["--write"]:
        sys.exit(record())
    base.routes = no_routes  # this release has added none, so the comparison needs no broker
    sys.exit(base.main())
