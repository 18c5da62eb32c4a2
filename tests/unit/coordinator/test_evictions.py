"""The rule for a machine that is alive but cannot work. `tests/sim/machines/cuts.py` has the cases with traffic."""

import pytest

from cluster.coordinator.evictions import HOLD_MS
from cluster.health.paths import EVICTED_GAUGE, LANE_DOWN_GAUGE, OBJECTS, STORE
from cluster.health.verdict import STARVED_GAUGE, WAIT_GAUGE
from cluster.messages import CONNECTION_POINT, Evict, Kill, PathChecked
from tests.unit.coordinator.machines_support import Site


class Cut(Site):
    """`broken` has the paths whose checks fail, in either direction. Connection points reply to Evict if `replies`."""

    def __init__(self, names="abc", **options):
        self.broken, self.replies, self.have_run, self._gauges = set(), True, True, {}
        super().__init__(names, connection_points=len(names), matchers=len(names), **options)
        self.take()

    def set_gauges(self, peer, gauges):
        self._gauges[peer, self.running[peer]] = gauges

    def _answers(self, peer, message):
        if isinstance(message, Evict) and self.replies:
            self.set_gauges(peer, {EVICTED_GAUGE: 1})
        return super()._answers(peer, message)

    def report(self):
        super().report()
        self.gauges = {peer: self._gauges.get((peer, number), {}) for peer, number in self.running.items()}
        for node, target in self.machine.evictions.checks:
            is_broken = not self.broken.isdisjoint({(node, target), (target, node)})
            self.feed(PathChecked(node, target, "timed out" * is_broken, self.have_run or not is_broken))

    def cut_lane(self, node, target, **more):
        self.broken.add((node, target))
        other = self.on(target)[0]
        key = f"{LANE_DOWN_GAUGE}:{other.layer}:{other.slot}:{self.running[other]}"
        self.set_gauges(self.on(node)[0], {LANE_DOWN_GAUGE: 1, key: 1, **more})

    def wait_for(self, node, service):
        self.broken.add((node, service))
        self.set_gauges(
            self.on(node)[0], {"store_unavailable" if service == STORE else "output_storage_unavailable": 1}
        )

    def findings(self, key="health"):
        return [f"{one['text']}: {one['advice']}" for one in self.machine.status()[key] if one["name"] != "state"]


@pytest.mark.parametrize("store", [True, False])
def test_of_two_machines_the_one_without_the_coordinator_goes_and_returns_after_the_hold_time(store):
    site = Cut("ab", store=store)
    site.cut_lane("a", "b")
    site.run_ms(2250)
    assert not site.sent(Evict)
    site.run_ms(1000)
    assert not site.on("b")
    (row,) = [row for row in site.machine.status()["machines"] if row["node"] == "b"]
    assert (row["state"], row["unreachable"]) == ("excluded", ["ip-a"])
    assert site.findings() == [
        "ip-b cannot reach ip-a (timed out), so it is out of service: check the route, the MTU and the firewalls "
        "between these machines, and their files for lanes.tls; the machine then returns by itself"
    ]
    assert site.machine.spares_wanted()["b"] == 1
    site.broken.clear()
    site.run_ms(HOLD_MS - 500)
    assert site.findings() == []
    assert site.findings("warnings")[0].startswith("ip-b reaches ip-a again")
    site.run_ms(1000)
    assert site.states()["b"] == "up"


def test_nothing_is_replaced_before_the_connection_points_have_replied():
    site = Cut()
    site.replies = False
    site.wait_for("b", STORE)
    site.run_ms(5000)
    assert set(site.sent(Evict)) == {peer for peer in site.on("b") if peer.layer == CONNECTION_POINT}
    assert not site.taken(Kill)
    site.replies = True
    site.run_ms(1000)
    assert not site.on("b")


@pytest.mark.parametrize("gauge", [STARVED_GAUGE, f"{WAIT_GAUGE}:input"])
def test_a_lane_of_a_busy_process_evicts_nobody(gauge):
    site = Cut()
    site.cut_lane("b", "c", **{gauge: 1})
    site.run_ms(10_000)
    assert not site.taken(Kill)


def test_without_room_elsewhere_the_status_names_the_path_and_not_the_load():
    site = Cut()
    site.full = set("abc")
    other = site.on("c")[0]
    site.cut_lane("b", "c", **{WAIT_GAUGE: 1, f"{WAIT_GAUGE}:{other.layer}:{other.slot}:{site.running[other]}": 20_000})
    site.run_ms(10_000)
    assert not site.taken(Kill)
    (finding,) = site.findings()
    assert finding.startswith("slices wait because ip-c cannot reach ip-b (timed out), and they do not fit")
    assert finding.endswith("or add a machine")


def test_the_object_storage_evicts_a_machine_only_if_spares_can_take_over():
    site = Cut()
    site.wait_for("b", OBJECTS)
    site.run_ms(10_000)
    assert not site.taken(Kill)
    site.spares["c"] = 3
    site.run_ms(1000)
    assert not site.on("b")


def test_a_recovery_that_fits_nowhere_else_ends_a_probation():
    site = Cut()
    site.wait_for("b", STORE)
    site.run_ms(4000)
    site.broken.clear()
    site.full.add("a")
    site.cut.add("c")
    site.run_ms(4000)
    assert site.on("b")
    assert site.states()["b"] == "up"
    assert site.machine.calm


def test_a_machine_that_falls_silent_again_must_first_prove_its_path():
    site = Cut()
    for expected in ("up", "excluded"):
        assert site.on("b")
        site.cut.add("b")
        site.run_ms(3000)
        site.cut.clear()
        site.run_ms(1000)
        assert site.states()["b"] == expected
        site.run_ms(30_000)
    assert site.on("b")


@pytest.mark.parametrize(
    ("cut", "is_alive", "hands_over"), [("bc", True, True), ("bc", False, False), ("b", True, False)]
)
def test_a_coordinator_hands_over_if_both_standbys_are_alive_and_cut_off(cut, is_alive, hands_over):
    site = Cut()
    for second in range(6):
        site.machine.machines.renewed("bc" if is_alive or second <= 2 else "")
        site.cut = set(cut) if second >= 1 else set()
        site.run_ms(1000)
    assert site.machine.evictions.must_hand_over == hands_over
    assert any("cannot reach" in one for one in site.findings()) == is_alive
    assert (("ip-b", 1) in site.machine.machines.witnesses().addresses) == is_alive  # its standby could take over


def test_an_excluded_coordinator_stays_a_witness():
    site = Cut()
    site.spares.update(b=3, c=3)
    site.wait_for("a", OBJECTS)
    site.run_ms(4000)
    assert site.machine.evictions.must_hand_over
    assert ("ip-a", 1) in site.machine.machines.witnesses().addresses


def test_slices_do_not_move_between_two_machines_that_lack_the_object_storage():
    site = Cut()
    site.spares["c"] = 3
    site.wait_for("b", OBJECTS)
    site.run_ms(4000)
    site.take()
    site.spares.update(b=9, c=-3)
    site.wait_for("c", OBJECTS)
    site.run_ms(10_000)
    assert not site.taken(Kill)


@pytest.mark.parametrize("drained", "bc")
def test_either_end_of_a_cut_can_be_drained(drained):
    site = Cut()
    site.cut_lane("b", "c")
    site.run_ms(4000)
    site.ask("drain", action="start", node=drained)
    site.run_ms(10_000)
    assert not site.on(drained)
    assert not site.machine.spares_wanted().get(drained)
    assert site.states()[min({*"bc"} - {drained})] == "up"
    assert site.findings() == []


def test_a_machine_on_which_no_check_has_run_is_not_evicted_for_a_server():
    site = Cut()
    site.wait_for("b", STORE)
    site.have_run = False
    site.run_ms(10_000)
    assert not site.taken(Kill)


def test_an_eviction_counts_on_the_machine_that_it_brings_back():
    site = Cut()
    site.cut_lane("b", "c")
    site.run_ms(4000)
    back, lost = sorted("bc", key=lambda name: bool(site.on(name)))
    site.full.add("a")
    site.wait_for(lost, STORE)
    site.run_ms(4000)
    assert site.on(back)
    assert not site.on(lost)


def test_the_only_other_machine_keeps_its_standby_while_it_is_excluded():
    site = Cut("ab")
    site.cut_lane("a", "b")
    site.run_ms(4000)
    assert site.states()["b"] == "excluded"
    assert [one.id for one in site.machine.machines.for_standbys()] == ["b"]


@pytest.mark.parametrize(("own", "limit"), [({}, "the network to"), ({STARVED_GAUGE: 1}, "the CPU time of")])
def test_a_wait_for_an_idle_slice_on_another_machine_is_put_down_to_the_network(own, limit):
    site = Cut()
    point, other = site.on("b")[0], site.on("c")[0]
    assert point.layer == CONNECTION_POINT
    lane = f"{WAIT_GAUGE}:{other.layer}:{other.slot}:{site.running[other]}"
    site.set_gauges(point, {"slowed_ms:elsewhere": 1000, WAIT_GAUGE: 1000, lane: 1000})
    site.set_gauges(other, own)
    site.run_ms(1000)
    (warning,) = site.findings("warnings")
    assert f"the limit is {limit} " in warning


def test_slowed_publishers_on_idle_machines_get_no_advice_to_add_capacity():
    site = Cut()
    site.set_gauges(site.on("b")[0], {"slowed_ms:elsewhere": 1000})
    site.run_ms(1000)
    (warning,) = site.findings("warnings")
    assert "the limit is the network to a process of the cluster" in warning


@pytest.mark.parametrize("is_broken", [True, False])
def test_a_lane_that_is_up_but_carries_nothing_evicts_a_machine_only_if_its_check_fails(is_broken):
    site = Cut()
    other = site.on("c")[0]
    lane = f"{WAIT_GAUGE}:{other.layer}:{other.slot}:{site.running[other]}"
    site.set_gauges(site.on("b")[0], {WAIT_GAUGE: 3000, lane: 3000})
    site.broken = {("b", "c")} if is_broken else set()
    site.run_ms(5000)
    assert list(site.states().values()).count("excluded") == is_broken
