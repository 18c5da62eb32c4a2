"""Lines from Kittiwake's own processes are picked out of Ray's output and written to stderr."""

import pytest

from actors.broker.startup.ray_output import ray_output

pytest.importorskip("ray")

DEATH = "2026-03-01T09:30:00.250Z WARNING kittiwake.deaths: matcher 0 has died: killed"
JSON_DEATH = '{"time": "2026-03-01T09:30:00.250Z", "logger": "kittiwake.deaths", "message": "matcher 0 has died"}'
OTHER = "2026-03-01T09:30:00.250Z WARNING kittiwake: the disk is full"


@pytest.mark.parametrize(("show_deaths", "lines"), [(True, [DEATH, JSON_DEATH, OTHER]), (False, [OTHER])])
def test_lines_of_processes_go_to_stderr_unchanged_and_ray_s_own_are_left_out(show_deaths, lines, capsys, caplog):
    from ray._private import worker

    original = worker.print_to_stdstream
    with ray_output(show_deaths=show_deaths):
        for data in (
            {"pid": "raylet", "lines": ["A worker died, at length"], "is_err": False},
            {"pid": 7, "ip": "192.0.2.1", "lines": [DEATH, JSON_DEATH, "a print", OTHER], "is_err": False},
        ):
            worker.print_to_stdstream(data, ignore_prefix=True)
    assert capsys.readouterr().err.splitlines() == lines
    assert caplog.messages == ["process 7 on 192.0.2.1: a print"]
    assert worker.print_to_stdstream is original
