"""The map of the rooms in `cluster/README.md` names files that exist, and rooms list all their files."""

import re
from pathlib import Path

import pytest

CLUSTER = Path(__file__).parents[1] / "cluster"
ROOMS = (
    *("connection_point/delivery/queue",),
    *("client", "coordinator", "folding", "index", "language", "spark"),
)


def test_the_map_names_what_exists() -> None:
    text = (CLUSTER / "README.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`([\w/]+(?:/|\.py))`", text))
    assert len(named) > 30, "the map is gone"
    missing = sorted(name for name in named if not any((root / name).exists() for root in (CLUSTER, CLUSTER.parent)))
    assert not missing, f"cluster/README.md names {missing}"


@pytest.mark.parametrize("room", ROOMS)
def test_a_room_lists_its_files(room: str) -> None:
    folder = CLUSTER / room
    listed = re.findall(r"^    (\w+)/? {2,}\S", (folder / "__init__.py").read_text(encoding="utf-8"), re.MULTILINE)
    there = {one.stem for one in folder.iterdir() if one.stem != "__init__" and (one.suffix == ".py" or one.is_dir())}
    assert sorted(there - {"__pycache__"}) == sorted(set(listed) & there), f"{room}/__init__.py is out of date"
