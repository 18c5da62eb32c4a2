"""A picture is the set of stations that match one map query. Its JSON frames are encoded once for all its viewers.

    {"picture": 12, "clock": S, "replay": R, "all": [ROW, ...], "others": [[NAME, LAT, LON], ...], "note": null}
    {"picture": 12, "clock": S, "replay": R, "new": [ROW, ...], "gone": [NAME, ...], "moved": [[NAME, LAT, LON], ...]}

ROW is a `StationRow`, and `others` lists the stations that measure only other quantities. `moved` updates those.
`clock` is the time of the newest reading. Ages count from it only in a `replay`, and otherwise from the present.
Only the latest delta is kept. A viewer that is further behind gets the `all` frame, so a slow browser needs no queue.
"""

from collections.abc import Iterable, Mapping

import msgspec

from actors.services.web.portal.query import MapQuery
from actors.services.web.portal.series import StationRow
from actors.services.web.portal.stations import Stations


class Picture:
    """The stations that match one map query. `city` maps each measured quantity to all of its stations."""

    def __init__(self, number: int, query: MapQuery, city: Mapping[str, Stations], now_ms: int) -> None:
        self.number = number
        self.query = query
        self.whole = False
        """Whether the picture can be shown: its subscription has delivered all retained readings, or has failed."""
        self.refused = False
        self.version = 0
        self.wanted_ms = now_ms
        """When a browser was last viewing or waiting for this query result."""
        self._city = city
        self._stations = city[query.quantity]
        self._rows: dict[str, StationRow] = {}
        self._others: dict[str, tuple[object, ...]] = {}
        self._note: str | None = None
        self._is_replay = False
        self._all_frame: bytes | None = None
        self._new_frame: bytes | None = None
        self.update(self._stations.rows)

    def resend(self) -> None:
        """Make all viewers receive the full station list again, including stations that measure other quantities."""
        self.version += 1
        self._all_frame = self._new_frame = None

    def update(self, changes: Mapping[str, StationRow | None], located: Iterable[str] = ()) -> None:
        """Apply the changes from `Stations.take_changes`, and the positions of the other `located` stations."""
        moved = {name: other for name in located if (other := self._other(name)) and other != self._others.get(name)}
        self._others |= moved
        new, gone = [], []
        for name, row in changes.items():
            if row is not None and self.query.covers(row.latitude, row.longitude):
                self._rows[name] = row
                new.append(row)
            elif self._rows.pop(name, None) is not None:
                gone.append(name)
        note = "refused" if self.refused else "crowded" if self._stations.crowded else None
        was_replay, self._is_replay = self._is_replay, self._stations.replay_s is not None
        if new or gone or moved or note != self._note or was_replay != self._is_replay:
            self.version += 1
            self._all_frame = None
            delta = {"moved": [*moved.values()]} if moved else {}
            self._new_frame = self._encode(new=new, gone=gone, **delta) if note == self._note else None
            self._note = note

    def frame_after(self, version: int | None) -> bytes:
        """Return the frame that updates a viewer from `version` to the current one. Pass None for a new viewer."""
        if version == self.version - 1 and self._new_frame is not None:
            return self._new_frame
        if self._all_frame is None:
            names = (name for stations in self._city.values() for name in stations.rows)
            self._others = {name: other for name in dict.fromkeys(names) if (other := self._other(name))}
            self._all_frame = self._encode(all=[*self._rows.values()], others=[*self._others.values()], note=self._note)
        return self._all_frame

    def _other(self, name: str) -> tuple[object, ...] | None:
        """Return the name and position of a station in the area that has only other quantities."""
        if name in self._stations.rows:
            return None
        row = next((stations.rows[name] for stations in self._city.values() if name in stations.rows), None)
        return row[:3] if row and self.query.covers(row.latitude, row.longitude) else None

    def _encode(self, **parts: object) -> bytes:
        clock = {"clock": self._stations.clock_s, "replay": self._is_replay}
        return msgspec.json.encode({"picture": self.number, **clock, **parts})
