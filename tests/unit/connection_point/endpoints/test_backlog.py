"""How the publishers of an overloaded process share its batches."""

from collections import Counter

import pytest

from cluster.connection_point.endpoints.backlog import BURST_US, CLIENT_BYTES, QUIET_US, Backlog
from cluster.messages import ClientBytes

BATCH_BYTES, BATCH_US = 64 << 10, 50_000


class Storm:
    """Clients that always have bytes waiting. Each sends packets of one size."""

    def __init__(self):
        self.backlog, self.now_us = Backlog(lambda *_: None), 10**9
        self.backlog.missing_bytes = lambda number: -self.total[number] % self.clients[number][1]
        self.clients, self.total = {}, Counter()

    def join(self, numbers, *, is_mqtt=True, packet_bytes=64):
        self.clients |= dict.fromkeys(numbers, (is_mqtt, packet_bytes))

    def run(self, duration_us):
        """Return the bytes that each client passes on in this time."""
        backlog, before = self.backlog, self.total.copy()
        for _ in range(duration_us // BATCH_US):
            for number, (is_mqtt, _) in self.clients.items():
                while number not in backlog.reads:
                    read = ClientBytes(number, bytes(BATCH_BYTES), self.now_us)
                    self.total[number] += (rest := backlog.rest_in(read))
                    if rest < BATCH_BYTES:
                        backlog.add(read._replace(data=read.data[rest:]), is_mqtt=is_mqtt)
            self.now_us += BATCH_US
            self._count(backlog.take_batch(backlog.reads, 256, BATCH_BYTES, self.now_us))
            self._count(backlog.take_rests(self.now_us))
        return self.total - before

    def _count(self, reads):
        for read in reads:
            self.total[read.connection] += len(read.data)

    def fraction(self, numbers, duration_us):
        passed = self.run(duration_us)
        return sum(passed[number] for number in numbers) / passed.total()


def test_the_clients_of_one_storm_get_equal_turns():
    storm = Storm()
    storm.join(range(100))
    passed = storm.run(2_000_000)
    assert max(passed.values()) - min(passed[number] for number in range(100)) <= CLIENT_BYTES


@pytest.mark.parametrize("is_mqtt", [True, False])
@pytest.mark.parametrize(("age_us", "burst_us"), [(2_000_000, 2_000_000), (3 * BURST_US, BURST_US)])
def test_a_newcomer_gets_half_until_it_is_as_old_as_the_storm_was(age_us, burst_us, is_mqtt):
    storm = Storm()
    storm.join(range(100))
    storm.run(age_us)
    storm.join([100], is_mqtt=is_mqtt)
    assert storm.fraction([100], burst_us) == pytest.approx(0.5, abs=0.02)
    assert storm.fraction([100], 5_000_000) == pytest.approx(0.01 if is_mqtt else 0.25, abs=0.01)


@pytest.mark.parametrize(("pause_us", "fraction"), [(QUIET_US // 2, 0.01), (2 * QUIET_US, 0.5)])
def test_only_a_long_pause_makes_a_client_a_newcomer_again(pause_us, fraction):
    storm = Storm()
    storm.join(range(101))
    storm.run(3_000_000)
    del storm.clients[100]
    storm.backlog.remove(100, storm.now_us)
    storm.run(pause_us)
    storm.join([100])
    assert storm.fraction([100], 2_000_000) == pytest.approx(fraction, abs=0.02)


@pytest.mark.parametrize("frame_bytes", [64, 200_000])
@pytest.mark.parametrize(("mqtt", "sdk", "fraction"), [(100, 1, 0.25), (2, 2, 0.5), (1, 10, 0.75)])
def test_sdk_and_mqtt_clients_each_get_at_least_a_quarter(mqtt, sdk, fraction, frame_bytes):
    storm = Storm()
    storm.join(range(mqtt))
    storm.join(range(mqtt, mqtt + sdk), is_mqtt=False, packet_bytes=frame_bytes)
    # The last turn of each read is shorter, and leaves its rest to the other line.
    assert storm.fraction(range(mqtt, mqtt + sdk), 60_000_000) == pytest.approx(fraction, abs=0.05)


def test_a_line_that_waits_for_its_subscribers_leaves_them_its_part():
    storm = Storm()
    storm.join(range(100))
    storm.join([100], is_mqtt=False)
    storm.run(1_000_000)
    storm.backlog.add(ClientBytes(100, bytes(BATCH_BYTES), storm.now_us), is_mqtt=False)
    (read,) = storm.backlog.take_batch([100], 256, BATCH_BYTES, storm.now_us)
    assert len(read.data) == BATCH_BYTES // 4


def test_a_line_in_debt_does_not_wait_if_no_other_has_clients():
    storm = Storm()
    storm.join([0], is_mqtt=False, packet_bytes=1_000_000)
    assert storm.run(10 * BATCH_US)[0] >= 9_000_000


def test_a_batch_is_filled_although_a_line_has_fewer_clients_than_its_part():
    storm = Storm()
    storm.join(range(1000))
    storm.run(BURST_US)
    backlog = storm.backlog
    for number in list(backlog.reads):
        backlog.remove(number, storm.now_us)
    for number in range(1001):  # the last one is a newcomer
        backlog.add(ClientBytes(number, bytes(64), storm.now_us), is_mqtt=True)
    taken = [read.connection for read in backlog.take_batch(backlog.reads, 256, BATCH_BYTES, storm.now_us)]
    assert (len(taken), taken[0]) == (256, 1000)


@pytest.mark.parametrize("frame_bytes", [7000, 60_000])
def test_a_batch_of_sdk_frames_exceeds_its_size_by_two_frames_at_most_and_all_count(frame_bytes):
    storm = Storm()
    storm.join(range(100), is_mqtt=False, packet_bytes=frame_bytes)
    for _ in range(20):
        before = storm.backlog.taken_bytes
        passed = storm.run(BATCH_US).total()
        assert passed <= BATCH_BYTES + 2 * frame_bytes
        assert storm.backlog.taken_bytes - before == passed
