"""The capacity sweep: its notation, its check of deliveries, its arithmetic, and a small run of each method."""

import json
import sys

import pytest
from msgspec.structs import replace

from bench.sweep.__main__ import main, options_of
from bench.sweep.clients import FRAME, Clients, Load, SweepError
from bench.sweep.plot import draw
from bench.sweep.report import compare, summarise, table
from bench.sweep.size import Size, parse_size
from bench.sweep.trial import Round
from bench.sweep.worker import ROOT
from cluster.messages import DATA_LAYERS
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from cluster.wire.columns import UINT32, UINT64, pack

SMALL = ["--subscriptions", "3000", "--frames", "2", "--publishers", "5", "--subscribers", "3", "--rounds", "1"]


def test_a_plain_third_number_is_copies():
    assert parse_size("1-2-8-3") == Size("1-2-8-3", 1, 2, 1, 8, 3)
    assert parse_size("1-2-4x2-3") == Size("1-2-4x2-3", 1, 2, 4, 2, 3)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--sizes 1-1-1", "is not a size"),
        ("--sizes 1-1-0x2-1", "is not a size"),
        ("--rounds 0", "not a positive"),
        ("--share 2", "--share"),
        ("--share 0.1 --method projected", "--share"),
        ("--baseline /nowhere", "not a checkout"),
        ("--baseline-sizes 1-1-1-1", "needs --baseline"),
        ("--subscribers 1 --subscriptions 2000000", "at most"),
    ],
)
def test_bad_options_are_refused(arguments, message, capsys):
    with pytest.raises(SystemExit):
        options_of(arguments.split(), 2)
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "cores", "expected"),
    [("", 9, ("processes", 1)), ("", 8, ("projected", 1)), ("--method processes", 2, ("processes", 0.125))],
)
def test_processes_are_throttled_only_if_cores_are_missing(arguments, cores, expected):
    options = options_of(f"--sizes 1-1-1-1 2-2-2-2 {arguments}".split(), cores)
    assert (options.method, options.share) == expected


def notify(*rows):
    """Return a frame of publisher 1. A row is a sequence, a payload and subscription numbers."""
    return frames.Notify(
        [("1", 1, 0)],
        pack(UINT32, [0] * len(rows)),
        pack(UINT64, [row[0] for row in rows]),
        pack(UINT32, [len(row[1]) for row in rows]),
        pack(UINT32, [len(row[2]) for row in rows]),
        pack(UINT32, [number for row in rows for number in row[2]]),
        b"".join(row[1] for row in rows),
    )


def check(*received, acknowledged=FRAME):
    """Check deliveries, given that publication 1 matches filters 0 and 2, and publication 3 matches filter 1."""
    load = Load([b""] * 3, [b"%d" % at for at in range(FRAME)], pack(UINT32, [1, 1, 3]), pack(UINT32, [0, 2, 1]))
    clients = Clients(load, publishers=1, subscribers=1)
    clients.publish(1)
    clients.receive(1, encode_frame(frames.Acknowledged(acknowledged, 1, 1, [])))
    for frame in received:
        clients.receive(0, encode_frame(frame))
    clients.check()


FIRST, SECOND = (2, b"1", [2, 0]), (4, b"3", [1])


@pytest.mark.parametrize(
    ("received", "message"),
    [
        ([], "nothing"),
        ([notify(FIRST)], "missing"),
        ([notify(SECOND, FIRST)], "reordered"),
        ([notify(FIRST, SECOND), notify(SECOND)], "duplicate"),
        ([notify(FIRST, (3, b"2", [1]), SECOND)], "unexpected"),
        ([notify((2, b"1", [0]), SECOND)], "wrong subscriptions"),
        ([notify((2, b"1", [0, 1]), (4, b"3", [2]))], "wrong subscriptions"),
        ([replace(notify(FIRST, SECOND), payload=b"31")], "wrong payloads"),
        ([frames.Bye("slow", "")], "Bye"),
    ],
)
def test_a_wrong_delivery_ends_the_sweep(received, message):
    with pytest.raises(SweepError, match=message):
        check(*received)


def test_right_deliveries_pass_once_they_are_acknowledged():
    check(notify(FIRST), notify(SECOND))
    with pytest.raises(SweepError, match="acknowledged"):
        check(notify(FIRST), notify(SECOND), acknowledged=1)


def rounds(*rates, busy=1.0):
    times = [dict.fromkeys(DATA_LAYERS, 0.1) | {"matcher": busy * 1e6 / rate} for rate in rates]
    return [Round(rate, us, us, 9.0, 1, 1) for rate, us in zip(rates, times, strict=True)]


@pytest.mark.full
def test_results_table_and_plot(tmp_path):
    measured = {"1-1-1-1": rounds(90, 100, 500), "4-4-4-4": rounds(250), "1-1-1-2": rounds(100, busy=0.5)}
    results = summarise({parse_size(name): own for name, own in measured.items()})
    baseline = summarise({parse_size("1-1-1-1"): rounds(50)})
    compare(results, baseline)
    first, grown = results["1-1-1-1"], results["4-4-4-4"]
    assert (first["publications_per_second"], first["range"], first["against_baseline"]) == (100, [90, 500], 2)
    assert (grown["speedup"], grown["efficiency"], grown["karp_flatt"]) == (2.5, 0.625, 0.2)
    assert results["1-1-1-2"]["efficiency"] == 0.5
    assert grown["limiting_layer"] == "matcher"
    sweeps = {"10": {"sizes": results, "baseline": baseline}, "100": {"sizes": results}}
    document = {"workload": "geofence", "result": "projected", "sizes": results, "by_subscriptions": sweeps}
    assert [line.split()[1] for line in table(document).splitlines() if "NOT SATURATED" in line] == ["1-1-1-2"] * 2
    pytest.importorskip("matplotlib")
    draw(document, tmp_path / "sweep.svg")
    picture = (tmp_path / "sweep.svg").read_text()
    assert all(f"Figure {number}:" in picture for number in range(7, 13))
    assert "no such sizes" not in picture


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="the throttle needs Linux")
def test_throttled_processes_deliver_what_the_oracle_expects(capsys):
    main([*SMALL, "--sizes", "2-1-2-1", "--share", "0.5", "--seconds", "0.2", "--json"])
    document = json.loads(capsys.readouterr().out)
    assert document["result"].startswith("measured with real processes at 0.5")
    assert document["sizes"]["2-1-2-1"]["notifications_per_publication"] > 0


@pytest.mark.full
def test_a_baseline_runs_its_own_broker_even_with_the_older_module_layout(capsys, tmp_path):
    for package in ("cluster", "autoscaler"):
        (tmp_path / package).symlink_to(ROOT / package)
    (tmp_path / "actors").mkdir()
    older_layout = {
        "__init__.py": "",
        "start.py": "start_coordinator = start_role = None",
        "processes.py": f"leave = None\ndef prepare_process(): open({str(tmp_path / 'imported')!r}, 'w').close()",
    }
    for name, source in older_layout.items():
        (tmp_path / "actors" / name).write_text(source)
    sizes = ["--sizes", "2-2-2x1-2", "--baseline", str(tmp_path)]
    main([*SMALL, *sizes, "--method", "projected", "--publications", "2048", "--json"])
    document = json.loads(capsys.readouterr().out)
    assert (tmp_path / "imported").exists()
    assert document["result"].startswith("projected")
    ours, theirs = document["sizes"]["2-2-2x1-2"], document["baseline"]["2-2-2x1-2"]
    assert ours["notifications_per_publication"] == theirs["notifications_per_publication"] > 0
    assert ours["against_baseline"] > 0
