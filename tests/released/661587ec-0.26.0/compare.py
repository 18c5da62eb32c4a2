"""Compare what this checkout offers with what 661587ec has added to the earlier releases.

    uv run python compare.py [--write]           as the script of bed5258, which does the work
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

from dock import config, depot  # noqa: E402
from support import Broken, write  # noqa: E402

previous = depot.script(SURFACE.parents[1] / "7fb84452-0.25.0" / "compare.py")
base = previous.base  # the script of bed5258
base.old.SURFACE = SURFACE
base.OTHER_NAMES = {
    "cluster.admin": {"Admin": ["zones"]},
    "kittiwake.actors.launch": {"launch": []},
    "kittiwake.cluster.config": {"load_config": []},
    "kittiwake.spark": {"distance": []},
}


def check_files(folder: Path) -> dict[str, str]:
    previous.before.check_earlier_files(folder)
    for name in ("every-key.yaml", "depots.geojson", "devices.csv"):
        write(folder / name, config(name))
    write(folder / "data" / "users.yaml", config("users.yaml"))
    try:
        base.call("config", "check", folder / "every-key.yaml")
    except Broken as error:
        return {"every-key.yaml": str(error)}
    return {"every-key.yaml": "valid"}


base.check_files = check_files


def record() -> int:
    """Write surface.json, with only what no earlier release has like this."""
    base.record()  # the later scripts refuse to record a changed route
    now = json.loads(SURFACE.read_text(encoding="utf-8"))
    for path in {SURFACE.parents[1] / "bed5258" / SURFACE.name, *SURFACE.parents[1].glob("*-*/surface.json")} - {SURFACE}:
        known = json.loads(path.read_text(encoding="utf-8"))
        pairs = [(now[name], known[name]) for name in now.keys() - {"documents", "files", "python"}]
        for ours, theirs in (*pairs, *((some, known["python"].get(name, {})) for name, some in now["python"].items())):
            for key in [key for key in ours if key != "alerts" and ours[key] == theirs.get(key)]:
                del ours[key]
        now["dashboards"]["alerts"] = sorted(set(now["dashboards"]["alerts"]) - set(known["dashboards"]["alerts"]))
    for module, name in (("kittiwake.actors.launch", "launch"), ("kittiwake.cluster.config", "load_config")):
        del now["python"][module][name]["parameters"][1:]  # the manual names only the first
    base.old.save(now)
    return 0


if __name__ == "__main__":
    sys.exit(record() if sys.argv[1:] == ["--write"] else base.main())
