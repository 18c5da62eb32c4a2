"""Lines from Kittiwake's own processes are picked out of Ray's output and written to stderr."""

from __future__ import annotations

from typing import Any

import pytest

from actors.startup.ray_output import ray_output

pytest.importorskip("ray")

DEATH = "WARNING kittiwake.deaths: matcher 0 has died: killed"
OTHER = "WARNING kittiwake: the disk is full"


@pytest.mark.parametrize(("show_deaths", "lines"), [(True, [DEATH, OTHER]), (False, [OTHER])])
def test_lines_of_processes_go_to_stderr_and_ray_s_own_are_left_out(
    show_deaths: bool, lines: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from ray._private import worker

    printed: list[dict[str, Any]] = []

    def original(data: dict[str, Any], ignore_prefix: bool) -> None:
        assert ignore_prefix
        printed.append(data)

    monkeypatch.setattr(worker, "print_to_stdstream", original)
    with ray_output(show_deaths=show_deaths):
        for data in (
            {"pid": "raylet", "lines": ["A worker died, at length"], "is_err": False},
            {"pid": 7, "lines": [DEATH, OTHER], "is_err": False},
        ):
            worker.print_to_stdstream(data, ignore_prefix=True)
    assert printed == [{"pid": 7, "lines": lines, "is_err": True}]
    assert worker.print_to_stdstream is original
