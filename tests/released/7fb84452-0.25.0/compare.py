"""Compare what this checkout offers with what 7fb84452 has added to the earlier releases.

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

if "--keys" in sys.argv:  # commands.sh calls this often, and needs no more imports
    main = runpy.run_path(str(SURFACE.parents[1] / "a79fd62" / "compare.py"))["main"]
    main.__globals__["SURFACE"] = SURFACE
    sys.exit(main())

from berth import depot  # noqa: E402

EARLIER = SURFACE.parents[1] / "8fa761ec-0.24.0"
previous = depot.script(EARLIER / "compare.py")
base, before = previous.base, previous.before  # the scripts of bed5258 and f96277a3
previous.SURFACE = previous.previous.SURFACE = before.SURFACE = before.previous.SURFACE = base.old.SURFACE = SURFACE
base.OTHER_NAMES["cluster.admin"] = {"Admin": ["clients", "delete_session", "delete_sessions", "disconnect"]}


def record() -> int:
    """Write surface.json, with only what no earlier release has like this."""
    previous.record()
    now, known = (json.loads(one.read_text(encoding="utf-8")) for one in (SURFACE, EARLIER / "surface.json"))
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
    base.routes = before.no_routes  # none is new, so no broker is needed
    sys.exit(base.main())
