"""Generate the dashboards' JSON files, or check that they are up to date."""

import argparse
import json
import sys
from pathlib import Path

from grafana_foundation_sdk.cog.encoder import JSONEncoder

from configs.grafana import access, clients, edges, layers, overview, readings, rules, scaling, transitions
from configs.grafana.boards import Board, to_grafana

FOLDER = Path(__file__).with_name("dashboards")
BOARDS: tuple[Board, ...] = (
    overview.BOARD,
    layers.BOARD,
    transitions.BOARD,
    scaling.BOARD,
    clients.BOARD,
    access.BOARD,
    rules.BOARD,
    edges.BOARD,
    readings.BOARD,
)


def files() -> dict[str, str]:
    """Return the generated JSON by file name."""
    encoder = JSONEncoder(indent=2, sort_keys=True, ensure_ascii=False)
    found = {}
    for board in BOARDS:
        document = json.loads(encoder.encode(to_grafana(board)))
        for mark in document["annotations"].get("list", []):
            mark["titleFormat"] = "{{alertname}}"  # an option of the Prometheus data source, which the SDK lacks
        found[f"{board.uid.removeprefix('kittiwake-')}.json"] = encoder.encode(document) + "\n"
    return found


def stale() -> list[str]:
    """Return the names of outdated, missing and obsolete dashboard files."""
    wanted = files()
    present = {path.name: path.read_text(encoding="utf-8") for path in FOLDER.glob("*.json")}
    return sorted(name for name in wanted.keys() | present.keys() if wanted.get(name) != present.get(name))


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m configs.grafana.build", description=__doc__.splitlines()[0])
    parser.add_argument("--check", action="store_true", help="write nothing, and exit with 1 if a file is not current")
    if parser.parse_args(arguments).check:
        found = stale()
        for name in found:
            print(f"{FOLDER / name} is not current; run python -m configs.grafana.build", file=sys.stderr)
        return int(bool(found))
    FOLDER.mkdir(exist_ok=True)
    wanted = files()
    for path in FOLDER.glob("*.json"):
        if path.name not in wanted:
            path.unlink()
    for name, text in wanted.items():
        (FOLDER / name).write_text(text, encoding="utf-8")
        print(FOLDER / name)
    return 0


if __name__ == "__main__":
    sys.exit(main())
