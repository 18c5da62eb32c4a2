"""The capacity sweep: its notation, its check of deliveries, its arithmetic, and a small run of each method."""

import json
import re
import subprocess
import sys

import pytest
from msgspec.structs import replace

from bench.sweep import runner
from bench.sweep.__main__ import main, options_of
from bench.sweep.clients import FRAME, Clients, Load, SweepError
from bench.sweep.consumers import check_streams
from bench.sweep.devices import Devices
from bench.sweep.plot import draw
from bench.sweep.report import compare, summarise, table
from bench.sweep.runner import ROOT, slow_environment
from bench.sweep.size import Size, parse_size
from bench.sweep.trial import Round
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
        ("--sizes w0", "is not a size"),
        ("--sizes w3 --check", "a core for each"),
        ("--sizes w1 --factor 4 --method processes", "apply to slowed"),
        ("--mosquitto", "needs an MQTT"),
        ("--tls", "needs an MQTT"),
        ("--workload mqtt --one-address", "needs --workload mqtt-persistent"),
        ("--workload mqtt-persistent --storm", "needs --one-address"),
        ("--workload mqtt-persistent --one-address --returns-per-s -1", "at least 0"),
        ("--workload mqtt-persistent --tls --away", "needs plain TCP"),
        ("--workload mqtt --window 20", "needs --workload mqtt-persistent"),
        ("--workload mqtt-persistent --window 20 --mosquitto", "without --window"),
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
    [("", 9, "processes"), ("", 8, "slowed"), ("--method processes", 2, "slowed"), ("--share 0.1", 9, "slowed")],
)
def test_time_is_slowed_if_cores_are_missing(arguments, cores, expected):
    assert options_of(f"--sizes w8 2-2-2-2 {arguments}".split(), cores).method == expected


@pytest.mark.parametrize("order", [(0,), (1, 0), (0, 1, 1)])
def test_a_lost_reordered_or_duplicate_reading_ends_the_sweep(order):
    devices = Devices(1, 1, is_persistent=False)
    for byte in devices.publish(1):
        devices.receive(0, bytes([byte]))
    devices.check()
    packets = [devices.publish(1), devices.publish(1)]
    devices.receive(0, b"".join(packets[at] for at in order))
    with pytest.raises(SweepError, match="subscriber 0"):
        devices.check()


def test_a_returning_device_needs_its_session_and_repeats_its_unacknowledged_reading():
    devices = Devices(1, 1, is_persistent=True, has_filters=False)
    reading = devices.publish(1)
    devices.disconnected(1)
    assert not devices.publish(1)
    with pytest.raises(SweepError, match="session is gone"):
        devices.receive(1, b"\x20\2\0\0")
    repeated = devices.receive(1, b"\x20\2\1\0")
    assert repeated == b"\x3a" + reading[1:]
    devices.receive(0, reading + repeated)
    devices.check()


def test_logins_and_throughput_are_compared_round_by_round():
    def results(rates, login_us):
        return summarise({parse_size("w8"): [replace(one, login_us=login_us) for one in rounds(*rates)]})

    own = results([100, 300, 400], [1000, 3000, 9000])
    compare(own, results([100, 200, 100], [4000, 6000, 9000]))
    assert (own["w8"]["rounds_against_baseline"], own["w8"]["login_against_baseline"]) == ([1.5, 1, 4], [0.5, 0.25, 1])
    text = table({"workload": "", "result": "", "by_subscriptions": {"1": {"sizes": own}}})
    assert "| w8 | CPU time per login, against `baseline` | 0.5 | 0.25 | 1 |" in text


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
    times = [dict.fromkeys(DATA_LAYERS, (0.1,)) | {"matcher": [busy * 1e6 / rate]} for rate in rates]
    return [Round(rate, us, 9.0, 50) for rate, us in zip(rates, times, strict=True)]


@pytest.mark.slow
def test_results_table_and_plot(tmp_path):
    measured = {"1-1-1-1": rounds(90, 100, 500), "4-4-4-4": rounds(180, 250, 1500), "w1": rounds(45, 50, 250)}
    measured["1-1-1-2"] = rounds(90, 100, 500, busy=0.5)
    results = summarise({parse_size(name): own for name, own in measured.items()})
    baseline = summarise({parse_size("1-1-1-1"): rounds(50)})
    compare(results, baseline)
    first, grown = results["1-1-1-1"], results["4-4-4-4"]
    assert (first["publications_per_second"], first["range"], first["against_baseline"]) == (100, [90, 500], 2)
    assert (grown["speedup"], grown["efficiency"], grown["karp_flatt"]) == (2.5, 0.625, 0.2)
    assert results["1-1-1-2"]["efficiency"] == 0.5
    assert (grown["speedup_range"], grown["per_core_against_w1"]) == ([2, 3], 0.312)
    assert grown["limiting_layer"] == "matcher"
    sweeps = {"10": {"sizes": results, "baseline": baseline}, "100": {"sizes": results}}
    document = {"workload": "geofence", "result": "slowed", "sizes": results, "by_subscriptions": sweeps}
    assert [line.split()[1] for line in table(document).splitlines() if "NOT SATURATED" in line] == ["1-1-1-2"] * 2
    pytest.importorskip("matplotlib")
    draw(document, tmp_path / "sweep.svg")
    picture = (tmp_path / "sweep.svg").read_text()
    assert all(f"Figure {number}:" in picture for number in range(7, 13))
    assert "no such sizes" not in picture


BUSY_THREAD = """
import ctypes, select, threading, time
def work():
    while time.thread_time() < 0.02: pass
clock = ctypes.CDLL(None)
clock.set_clock(ctypes.c_long(time.monotonic_ns()), ctypes.c_double(10))
began = time.clock_gettime(time.CLOCK_BOOTTIME)  # this clock is not slowed
clock.pace()
(thread := threading.Thread(target=work)).start()
thread.join()
select.epoll().poll(0)
threading.Event().wait(0.01)
print(time.clock_gettime(time.CLOCK_BOOTTIME) - began)
"""
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="the sweep needs Linux")


@pytest.mark.full
@needs_linux
def test_slowed_time_stretches_timeouts_and_the_work_of_other_threads(tmp_path):
    took_s = subprocess.check_output([sys.executable, "-c", BUSY_THREAD], env=slow_environment(tmp_path))
    assert float(took_s) > 0.28  # a lower bound, which a busy machine cannot break


@pytest.mark.full
@needs_linux
def test_slowed_time_covers_the_waits_of_a_ray_actor(tmp_path):
    assert slow_environment(tmp_path, SLOW_TIME_RAY="1")["SLOW_TIME_RAY"] == "1"


@pytest.mark.full
@needs_linux
@pytest.mark.parametrize(
    ("missing", "fault"),
    [
        ("sem_timedwait|sem_clockwait", "threading.Event ends early"),
        ("pthread_cond_timedwait", "the wait for the GIL spins"),
        ("poll", "a socket's timeout ends early"),
        ("epoll_pwait", "uvloop is not paced"),
    ],
)
def test_a_wait_that_slowed_time_does_not_cover_is_refused(missing, fault, tmp_path, monkeypatch):
    source = tmp_path / "incomplete.c"
    source.write_text(re.sub(rf"(?m)^int ({missing})\(", r"int unused_\1(", runner.SLOW_TIME.read_text()))
    monkeypatch.setattr(runner, "SLOW_TIME", source)
    for _ in range(2):  # the library of the first attempt must not pass as checked
        with pytest.raises(SweepError, match=fault):
            slow_environment(tmp_path)


@pytest.mark.slow
@needs_linux
def test_a_baseline_runs_its_own_broker_and_both_deliver_what_the_oracle_expects(capsys, tmp_path):
    (tmp_path / "actors").mkdir()
    for path in [ROOT / "cluster", ROOT / "autoscaler", *ROOT.glob("actors/[a-z]*")]:
        (tmp_path / path.relative_to(ROOT)).symlink_to(path)
    (tmp_path / "actors/__init__.py").write_text(f"open({str(tmp_path / 'imported')!r}, 'w').close()")
    sizes = ["--sizes", "2-1-2x1-1", "--baseline", str(tmp_path), "--baseline-sizes", "w2"]
    main([*SMALL, *sizes, "--factor", "2", "--seconds", "0.1", "--json"])
    document = json.loads(capsys.readouterr().out)
    assert (tmp_path / "imported").exists()
    assert "slowed time" in document["result"]
    assert document["sizes"]["2-1-2x1-1"]["notifications_per_publication"] > 0
    assert document["baseline"]["w2"]["limiting_layer"] == "worker"


@needs_linux
@pytest.mark.parametrize(
    ("arguments", "groups"),
    [
        pytest.param("mqtt --sizes w2 --devices 50", {"sizes"}, marks=pytest.mark.full),
        pytest.param(
            "mqtt-persistent --sizes w2 --devices 600 --check --mosquitto",
            {"sizes", "real", "mosquitto"},
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "mqtt-persistent --sizes w2 --devices 300 --start-at-keys --away", {"away"}, marks=pytest.mark.slow
        ),
        pytest.param("mqtt-persistent --sizes w1 --devices 50 --window 5", {"sizes"}, marks=pytest.mark.slow),
        pytest.param("mqtt-persistent --output --sizes w1 --store w1 --devices 200", {"store"}, marks=pytest.mark.slow),
    ],
)
def test_each_reading_of_a_device_reaches_one_subscriber(arguments, groups, capsys):
    main([*SMALL, *f"--factor 2 --seconds 0.1 --json --workload {arguments}".split()])
    document = json.loads(capsys.readouterr().out)
    assert {document[group].popitem()[1]["notifications_per_publication"] for group in groups} == {1}


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize(("flag", "returned"), [("", 200), ("--storm", 600)])
def test_tls_devices_return_before_and_during_the_rounds(flag, returned, capsys):
    load = f"--workload mqtt-persistent --tls --one-address --returns-per-s 20 {flag} --mosquitto"
    main([*SMALL, *f"{load} --sizes w2 --devices 300 --factor 2 --seconds 0.3 --json".split()])
    document = json.loads(capsys.readouterr().out)
    for result, clients in ((document["sizes"]["w2"], returned), (document["mosquitto"]["w1"], returned // 2)):
        assert (result["notifications_per_publication"], result["returns"]["clients"]) == (1, clients)
        assert result["reconnects"]["planned"] > 0
        assert result["login_us"][0] > 0


@pytest.mark.slow
@needs_linux
def test_every_round_seals_and_the_work_is_counted(capsys):
    arguments = "--workload mqtt-persistent --output --sizes w2 --devices 300 --factor 3 --seconds 0.6 --counts --json"
    main([*SMALL, *arguments.split()])
    counts = json.loads(capsys.readouterr().out)["sizes"]["w2"]["counts"]
    for name in ("sealed_rows", "rounds", "lane_messages", "journal_batches", "rows", "syncs", "python_calls"):
        assert counts[name] > 0, name


@pytest.mark.parametrize("wrong", [[(1, 1)], [(1, 2), (1, 1)], [(1, 1), (1, 2), (2, 1)]])
def test_a_consumer_of_everything_must_get_each_reading_once_and_in_order(wrong):
    due = [(1, 1), (2, 1), (1, 2)]
    check_streams(due, [[(2, 1), (1, 1)], [(1, 2)]])
    with pytest.raises(SweepError, match="missing, duplicate, reordered"):
        check_streams(due, [wrong, [(2, 1)]])
