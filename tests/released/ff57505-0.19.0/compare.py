"""Compare what this checkout offers with what ff57505 has added to the earlier releases.

    uv run python compare.py [--write]           as the script of 7c282db, which does the work
"""

from __future__ import annotations

import json
import sys

sys.dont_write_bytecode = True

from yard import HERE, PREVIOUS, depot  # noqa: E402

previous = depot.script(PREVIOUS / "compare.py")
SURFACE = previous.SURFACE = previous.before.old.SURFACE = HERE / "surface.json"


def record() -> int:
    """Write surface.json, with only what no earlier release has like this."""
    previous.record()
    now, known = (json.loads(one.read_text(encoding="utf-8")) for one in (SURFACE, PREVIOUS / "surface.json"))
    pairs = [(now[name], known[name]) for name in now.keys() - {"documents", "files", "python"}]
    for ours, theirs in (*pairs, *((some, known["python"].get(name, {})) for name, some in now["python"].items())):
        for key in [key for key in ours if key != "alerts" and ours[key] == theirs.get(key)]:
            del ours[key]
    now["dashboards"]["alerts"] = sorted(set(now["dashboards"]["alerts"]) - set(known["dashboards"]["alerts"]))
    previous.before.old.save(now)
    return 0


if __name__ == "__main__":
    sys.exit(record() if sys.argv[1:] == ["--write"] else previous.before.main())
