"""Each key has at most one valid (retained) publication, across all publishers and connection points."""

import asyncio
import math

import pytest

from cluster import RefusedError, RejectedError
from cluster.config import Config, Layers
from cluster.connection_point.channel import RETRANSMIT_MS
from cluster.connection_point.retained.initial import Initial
from cluster.connection_point.retained.replacing import NOBODY
from cluster.messages import (
    FindKeys,
    FindRetained,
    FoundKeys,
    FoundRetained,
    KeyHolder,
    ReplacedRetained,
    ReplaceRetained,
    RetainedPublication,
    TakenRetained,
    TakeRetained,
    Tick,
)
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.cluster.connection_point import NOW_US, START_MS, packed
from tests.support.conversation import simulated
from tests.unit.connection_point.retained.retained_disk_support import EVERYTHING, MINUTE_MS, Bench
from tests.unit.connection_point.retained.support import gauge, valid

MANY = Config(layers=Layers(connection_points=3, access_points=2, matchers=2, exit_points=2))


@simulated
async def test_the_latest_message_is_retained_regardless_of_publisher_and_connection_point() -> None:
    async with (
        LocalCluster(config=MANY) as cluster,
        cluster.connect("one", connection_point=0) as one,
        cluster.connect("two", connection_point=1) as two,
        cluster.connect("lab", connection_point=2) as lab,
    ):
        await one.publish({"n": 1}, valid_for=60, key="roof")
        await one.publish({"n": 2}, valid_for=60, key="gate")
        await one.publish({"n": 3}, valid_for=60)
        assert await valid(lab) == [1, 2, 3]
        await two.publish({"n": 4}, valid_for=60, key="roof")
        assert await valid(lab) == [2, 3, 4]
        await one.publish({"n": 5}, valid_for=60, key="roof")
        await one.publish({"n": 6}, valid_for=60, key="roof")
        assert await valid(lab) == await valid(two) == [2, 3, 6]
        await lab.unpublish(key="roof")
        await lab.unpublish(key="unknown")
        assert await valid(two) == [2, 3]
        await one.unpublish(2)
        assert await valid(two) == [3]
        assert gauge(cluster, "valid_publications") == 1


@simulated
async def test_what_does_not_match_replaces_what_does() -> None:
    async with LocalCluster(config=MANY) as cluster, cluster.connect("a") as a, cluster.connect("b") as b:
        await a.publish({"n": 50}, valid_for=math.inf, key="roof")
        assert await valid(b, "n > 40 or n == -1") == [50]
        await b.publish({"n": 30}, valid_for=math.inf, key="roof")
        assert await valid(b, "n > 40 or n == -1") == []


@simulated
async def test_many_writers_leave_one_winner() -> None:
    async with LocalCluster(config=MANY) as cluster:
        clients = [cluster.connect(f"writer-{number}", connection_point=number % 3) for number in range(6)]
        writers = [await client.__aenter__() for client in clients]
        for round_ in range(10):
            jobs = [writer.publish({"n": 10 * round_ + at}, valid_for=60, key="k") for at, writer in enumerate(writers)]
            await asyncio.gather(*jobs)
            found = [await valid(writer) for writer in writers[:3]]
            assert found[0] == found[1] == found[2]
            assert len(found[0]) == 1
            assert found[0][0] in range(10 * round_, 10 * round_ + 6)
        for client in clients:
            await client.__aexit__(None, None, None)


@simulated
async def test_who_replaces_a_publication_must_be_allowed_to_publish_it() -> None:
    users = {
        "roles": {"sensor": {"set": {"station": "{user}"}, "publish": "n > 0", "receive": "all"}},
        "users": {"pza": {"role": "sensor"}, "retiro": {"role": "sensor"}},
    }
    async with (
        LocalCluster(config=MANY, users=users) as cluster,
        cluster.connect(user="pza", connection_point=0) as pza,
        cluster.connect(user="retiro", connection_point=1) as retiro,
    ):
        await pza.publish({"n": 1}, valid_for=60, key="k")
        with pytest.raises(RejectedError, match="may not replace what is valid under the key 'k'"):
            await retiro.publish({"n": 2}, valid_for=60, key="k")
        with pytest.raises(RefusedError, match="may not replace what is valid under the key 'k'") as refused:
            await retiro.unpublish(key="k")
        assert refused.value.code == "permission"
        subscription = await retiro.subscribe("true", initial="valid")
        (first,) = await subscription.take(1)
        assert first.attributes == {"n": 1, "station": "pza"}
        await pza.publish({"n": 3}, valid_for=60, key="k")
        await pza.unpublish(key="k")
        assert gauge(cluster, "valid_publications") == 0


@simulated
async def test_what_can_be_no_key_is_refused_at_once() -> None:
    async with LocalCluster() as cluster, cluster.connect("a") as client:
        for key in (7, "x" * 1025, "\ud800"):
            with pytest.raises(ValueError, match="key"):
                await client.publish({"n": 1}, valid_for=60, key=key)  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="give valid_for as well"):
            await client.publish({"n": 1}, key="k")
        with pytest.raises(ValueError, match="a sequence, or a key"):
            await client.unpublish(1, key="k")
        with pytest.raises(ValueError, match="sequence is None"):
            await client.unpublish()


def keyed(number: int, version: int, *, publisher: str = "p", key: str = "k") -> RetainedPublication:
    return RetainedPublication(publisher, 1, number, NOW_US, None, None, True, packed({"a": number})[1], key, version)


def test_nobody_is_given_what_is_undecided_and_who_searches_waits() -> None:
    bench = Bench(others=True)
    client = bench.login()
    bench.say(client, frames.Publish(1, 1, *packed({"a": 1}, {"a": 2}), MINUTE_MS, 0, ["", "k"]))
    bench.drain()
    (question,) = bench.told()
    assert isinstance(question, FindKeys)
    assert question.keys == ["k"]
    bench.ask(FindRetained(7, None, EVERYTHING))
    assert bench.told() == []
    bench.ask(FoundKeys(question.query, 900 << 11, []))
    bench.sync()
    replace, found = sorted(bench.told(), key=lambda one: isinstance(one, FoundRetained))
    assert isinstance(replace, ReplaceRetained)
    ((key, version, *place),) = replace.claims
    assert (key, version, place) == ("k", 901 << 11, ["lab", 5, 2])
    assert isinstance(found, FoundRetained)
    assert [one.sequence for one in found.publications] == [1, 2]


def test_a_publisher_is_acknowledged_when_all_others_have_replaced_and_not_before() -> None:
    bench = Bench(others=True)
    client = bench.login()
    bench.say(client, frames.Publish(1, 1, *packed({"a": 1}), MINUTE_MS, 0, ["k"]))
    bench.drain()
    bench.acknowledge(bench.key(client), 1)
    bench.sync()
    (question,) = bench.told()
    assert isinstance(question, FindKeys)
    bench.ask(FoundKeys(question.query, 0, []))
    assert bench.told() == [], "others are told when it is on disk"
    bench.sync()
    (replace,) = bench.told()
    assert isinstance(replace, ReplaceRetained)
    assert not any(isinstance(one, frames.Acknowledged) for one in bench.heard(client))
    bench.ask(ReplacedRetained(replace.query, []))
    bench.sync()
    assert [one.upto for one in bench.heard(client) if isinstance(one, frames.Acknowledged)] == [1]


def test_who_may_not_replace_everything_asks_again_if_something_is_replaced_meanwhile() -> None:
    """The competing publication is acknowledged before the reply arrives, so the reply does not include it."""
    bench = Bench(others=True)
    refused = []
    replacing = bench.machine.parts.retained.replacing
    replacing.claim({"k": NOBODY}, permits=lambda payload: False, deny=lambda _, reason: refused.append(reason))
    bench.drain()
    (question,) = bench.told()
    assert isinstance(question, FindKeys)
    bench.ask(ReplaceRetained(7, [("k", 5 << 11, "p", 1, 3)]))
    bench.sync()
    assert bench.told() == [ReplacedRetained(7, [])]
    bench.ask(FoundKeys(question.query, 0, []))
    (again,) = bench.told()
    assert isinstance(again, FindKeys)
    bench.ask(FoundKeys(again.query, 5 << 11, [("k", KeyHolder(5 << 11, "p", 1, 3, b"\x80"))]))
    bench.sync()
    assert refused == ["this user may not replace what is valid under the key 'k'"]
    assert bench.told() == []
    assert (len(replacing), replacing._restricted) == (0, {})


@pytest.mark.parametrize("still_there", [True, False])
def test_what_is_handed_over_is_taken_if_it_was_not_replaced_on_its_way(still_there: bool) -> None:
    bench = Bench(others=True)
    bench.ask(TakeRetained(7, [keyed(3, 5 << 11)]))
    (question,) = bench.told()
    assert isinstance(question, FindKeys), "it is not said to be taken yet"
    holders = [("k", KeyHolder(5 << 11, "p", 1, 3))] if still_there else []
    bench.ask(FoundKeys(question.query, 9 << 11, holders))
    bench.sync()
    if still_there:
        (replace,) = bench.told()
        assert isinstance(replace, ReplaceRetained)
        bench.ask(ReplacedRetained(replace.query, []))
    assert bench.told() == [TakenRetained(7, True)]
    assert len(bench.valid()) == still_there


def test_a_retransmission_of_a_replaced_publication_is_not_stored_again() -> None:
    bench, questions = Bench(others=True), []
    for sequence in (2, 1):
        client = bench.login()
        bench.say(client, frames.Publish(sequence, 1, *packed({"a": sequence}), MINUTE_MS, 0, ["k"]))
        bench.drain()
        questions += bench.told()
    assert [[place[2] for place in question.places] for question in questions] == [[2]]


def test_a_claim_that_a_crash_has_cut_off_is_completed_with_its_version() -> None:
    bench = Bench(others=True)
    client = bench.login()
    bench.say(client, frames.Publish(1, 1, *packed({"a": 1}), MINUTE_MS, 0, ["k"]))
    bench.drain()
    (question,) = bench.told()
    assert isinstance(question, FindKeys)
    bench.ask(FoundKeys(question.query, 4 << 11, []))
    bench.sync()
    (replace,) = bench.told()
    after = bench.again()
    after.feed(Tick(START_MS + RETRANSMIT_MS))
    assert isinstance(replace, ReplaceRetained)
    assert [one.claims for one in after.told() if isinstance(one, ReplaceRetained)] == [replace.claims]


def test_an_older_one_is_not_given_after_a_newer_one() -> None:
    """During a replacement a query can find both publications, and publisher order would put the newer one first."""
    initial = Initial(0, b"")
    initial.ask((0, 1), {0: 5 << 11, 1: 8 << 11})
    initial.add_page(0, [keyed(1, 9 << 11, publisher="a"), keyed(2, 3 << 11, publisher="a", key="l")], None, ended=True)
    initial.add_page(1, [keyed(1, 7 << 11, publisher="b"), keyed(2, 6 << 11, publisher="b", key="m")], None, ended=True)
    given, passed = initial.take(100, 1 << 20)
    assert [(one.publisher, one.sequence) for one in given] == [("a", 1), ("a", 2), ("b", 2)]
    assert passed == []
    assert initial._newest == {"k": 9 << 11}, "only what may have rivals is remembered"
