"""What the scripts of this folder share. Importing it also makes `berth` of 7fb84452 and `support` of bed5258 importable."""

import sys
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "7fb84452-0.25.0"))

from berth import PREVIOUS, Harbour, depot, set_users  # noqa: E402, F401
from support import T0, Document, secret_of, write  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack
PLACES = {"north": (60.17, 24.94), "yard": (60.19, 24.94), "south": (60.11, 24.94), "road": (60.14, 24.94), "no fix": (0, 0)}
"""Positions for configs/depots.geojson. The yard is inside the north depot, and the road is in no zone."""
TRIPS = {
    # Van -> its places by seconds since T0, before and after the crash. `lasting` and `ended_for` are 3,600 s.
    "arriving": ({0: "north", 1800: "north"}, {4000: "north"}),
    "crossing": ({0: "north", 1800: "yard"}, {6000: "yard"}),
    "passing": ({0: "north"}, {3000: "road", 8000: "road"}),
    "parked": ({0: "south", 4000: "south", 5000: "no fix"}, {10000: "road", 14000: "road"}),
    "leaving": ({0: "south", 4000: "south", 5000: "road"}, {9000: "road"}),
}
CONDITIONS = ("configured", "defined")
"""They have the same rule. The file of the second is gone after its definition."""
SUBSCRIBERS = {
    # Persistent MQTT sessions: client id -> (user, topic filter, QoS, worker). Only the first is connected at the crash.
    "online": ("device", "orders/#", 1, 1),
    "away": ("device", "orders/#", 2, 0),
    "ana": ("ana", "$share/all/orders/#", 1, 0),
    "bob": ("bob", "$share/all/orders/#", 1, 1),
}


def config(name: str) -> str:
    return (HERE / "configs" / name).read_text(encoding="utf-8")


def dock(folder: Path, store: str = "") -> Harbour:
    """Return the cluster whose data are recorded. store: a PostgreSQL URL."""
    write(folder / "depots.geojson", config("depots.geojson"))
    return Harbour(folder, config("cluster.yaml"), store)


def reading(van: str, place: str, time_s: int = 0) -> Document:
    return {"van": van, "time": T0 + time_s, "lat": PLACES[place][0], "lon": PLACES[place][1]}


def trips(*, after_crash: bool) -> list[Document]:
    return [reading(van, place, time_s) for van, halves in TRIPS.items() for time_s, place in halves[after_crash].items()]


async def subscriber(broker: Harbour, name: str) -> depot.Tracker:
    user, _, _, worker = SUBSCRIBERS[name]
    return await depot.Tracker.connect(broker.mqtt + worker, name, user, secret_of(user), kept=True, five=True)
