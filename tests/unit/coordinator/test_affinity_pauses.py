"""The moves of devices to their keys back off, but never for good."""

from __future__ import annotations

from cluster.coordinator.key_affinity import AffinityPauses


def test_the_pauses_grow_to_four_hours():
    pauses = AffinityPauses()
    for minutes in (1, 4, 16, 64, 240, 240):
        pauses.moved()
        assert pauses.back_off(0) == 60 * minutes
