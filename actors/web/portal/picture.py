"""The answer to one question, as JSON frames that are encoded once for all its viewers.

    {"picture": 12, "clock": S, "all": [ROW, ...], "others": [[NAME, LAT, LON], ...], "note": null}
    {"picture": 12, "clock": S, "new": [ROW, ...], "gone": [NAME, ...]}

ROW is a `StationRow`; `others` are stations that measure other quantities only. A picture keeps nothing but its last
change. A viewer who has missed more gets `all`, so a slow browser needs no queue.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from actors.web.portal.question import MapQuestion
from actors.web.portal.series import StationRow
from actors.web.portal.stations import Stations


class Picture:
    """The stations of one question.

    city:    the stations of each quantity.
    whole:   whether it may be shown: its subscription has brought all valid readings, or cannot bring any.
    refused: the cluster has not accepted its subscription.
    version: counts its changes. wanted_ms: when it last had a viewer.
    """

    def __init__(self, number: int, question: MapQuestion, city: Mapping[str, Stations], now_ms: int) -> None:
        self.number = number
        self.question = question
        self.whole = False
        self.refused = False
        self.version = 0
        self.wanted_ms = now_ms
        self._city = city
        self._stations = city[question.quantity]
        self._rows: dict[str, StationRow] = {}
        self._note: str | None = None
        self._all_frame: bytes | None = None
        self._new_frame: bytes | None = None
        self.update(self._stations.rows)

    def resend(self) -> None:
        """Have all viewers get the whole picture again, with `others` as they are then."""
        self.version += 1
        self._all_frame = self._new_frame = None

    def update(self, changes: Mapping[str, StationRow | None]) -> None:
        """Apply what `Stations.take_changes` has returned."""
        new, gone = [], []
        for name, row in changes.items():
            if row is not None and self.question.covers(row.latitude, row.longitude):
                self._rows[name] = row
                new.append(row)
            elif self._rows.pop(name, None) is not None:
                gone.append(name)
        note = "refused" if self.refused else "crowded" if self._stations.crowded else None
        if new or gone or note != self._note:
            self.version += 1
            self._all_frame = None
            self._new_frame = self._encode(new=new, gone=gone) if note == self._note else None
            self._note = note

    def frame_after(self, version: int | None) -> bytes:
        """Return the frame that brings a viewer from an earlier version to the present one; None for a newcomer."""
        if version == self.version - 1 and self._new_frame is not None:
            return self._new_frame
        if self._all_frame is None:
            others = {
                name: row[:3]
                for stations in self._city.values()
                for name, row in stations.rows.items()
                if name not in self._stations.rows and self.question.covers(row.latitude, row.longitude)
            }
            self._all_frame = self._encode(all=[*self._rows.values()], others=[*others.values()], note=self._note)
        return self._all_frame

    def _encode(self, **parts: object) -> bytes:
        return msgspec.json.encode({"picture": self.number, "clock": self._stations.clock_s, **parts})
