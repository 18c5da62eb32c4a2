"""The matching index agrees with a linear scan on every input, and `check()` passes after each step.

Random filters with edge-case values are added, removed and replaced, and matched against valid and corrupt
publications. The scan uses the msgpack package's decoder and evaluates in plain Python.
"""

import random

import msgspec
import pytest

from bench.common.scan import Scan
from cluster.index import DecodedBatch, Index, selectivity
from cluster.language.normal import AnyAtom, Interval, NormalForm, OneOf
from tests.properties.index_support import assert_same, random_batch, random_conjunction
from tests.support.cluster.index_check import check_index


def random_form(rng: random.Random) -> NormalForm:
    return tuple(random_conjunction(rng) for _ in range(rng.choice([1, 1, 1, 1, 2, 3, 12])))


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", range(8))
def test_index_equals_scan_under_changes(seed: int) -> None:
    rng = random.Random(seed)
    index, scan = Index(), Scan()
    ids = [rng.choice([rng.randrange(200), 2**64 - 1 - rng.randrange(200), rng.getrandbits(64)]) for _ in range(250)]
    found = 0
    for step in range(12):
        for _ in range(rng.choice([1, 10, 40])):
            subscription = rng.choice(ids)
            if rng.random() < (0.65 if step % 4 else 0.2):
                form, client = random_form(rng), rng.choice([0, 1, 2, 2**63 - 1])
                index.add(subscription, form, client)
                scan.add(subscription, form, client)
            else:
                assert index.remove(subscription) == scan.remove(subscription)
        assert len(index) == len(scan)
        check_index(index)
        found += assert_same(index, scan, random_batch(rng, 12), (seed, step))
        if rng.random() < 0.3:
            index.fold(rng.choice([1, 50, 5000]))
            check_index(index)
    for subscription in ids:
        assert index.remove(subscription) == scan.remove(subscription)
    check_index(index)
    assert len(index) == 0
    assert found > 0


@pytest.mark.full
def test_large_clusters_grow_split_and_shrink() -> None:
    rng = random.Random(5)
    index, scan = Index(), Scan()
    forms: list[NormalForm] = []
    for subscription in range(6000):
        low, other = rng.random(), rng.random()
        shape = subscription % 3
        if shape == 0:
            form: NormalForm = ((Interval("a", low, low + 0.02, False, False),),)
        elif shape == 1:
            form = (
                (
                    OneOf("gas", ("no2",)),
                    Interval("a", low, low + 0.05, False, False),
                    Interval("b", other, other + 0.05, False, False),
                ),
            )
        else:
            form = ((OneOf("gas", (rng.choice(["no2", "co"]),)), Interval("a", None, low, False, True)),)
        forms.append(form)
        index.add(subscription, form, subscription % 7)
    check_index(index)
    publications = [{"a": rng.random(), "b": rng.random(), "gas": rng.choice(["no2", "co", "x"])} for _ in range(15)]
    batch = DecodedBatch.of([dict(publication) for publication in publications])
    for subscription, form in enumerate(forms):
        scan.add(subscription, form, subscription % 7)
    assert assert_same(index, scan, batch, "full") > 1000
    order = list(range(6000))
    rng.shuffle(order)
    for subscription in order[:5500]:
        assert index.remove(subscription)
        scan.remove(subscription)
    check_index(index)
    assert_same(index, scan, batch, "thinned")
    for subscription in order[5500:]:
        assert index.remove(subscription)
    check_index(index)
    assert len(index.match(batch)) == 0


def test_many_tiny_clusters() -> None:
    rng = random.Random(6)
    index, scan = Index(), Scan()
    for subscription in range(1500):
        atoms: list[AnyAtom] = []
        for name in sorted(rng.sample([f"n{i}" for i in range(40)], rng.randrange(1, 5))):
            if rng.random() < 0.5:
                atoms.append(OneOf(name, (rng.choice([f"v{i}" for i in range(30)]),)))
            else:
                low = rng.random()
                atoms.append(Interval(name, low, low + rng.choice([0.01, 0.5]), False, False))
        form: NormalForm = (tuple(atoms),)
        index.add(subscription, form, subscription)
        scan.add(subscription, form, subscription)
    check_index(index)
    publications = []
    for _ in range(40):
        publications.append(
            {
                f"n{i}": rng.random() if rng.random() < 0.5 else f"v{rng.randrange(30)}"
                for i in rng.sample(range(40), 20)
            }
        )
    batch = DecodedBatch.of(publications)  # type: ignore[arg-type]
    assert assert_same(index, scan, batch, "tiny") > 0
    for _ in range(10):
        index.match(batch)  # the index learns what is selective
    while index.fold(100):
        pass
    check_index(index)
    assert_same(index, scan, batch, "refiled")


@pytest.mark.parametrize("seed", range(4))
def test_adopted_statistics_change_no_match_and_leave_nothing_behind(seed):
    rng = random.Random(seed)
    source, index, scan = Index(), Index(), Scan()
    for number in range(200):
        source.add(number, (random_conjunction(rng),), 0)
    source.match(random_batch(rng, 100))
    for number in range(0, 200, 2):
        source.remove(number)
    for number in range(100):
        if number == 20 * seed:
            index.adopt_statistics(source.export_statistics())
        form = (random_conjunction(rng),)
        index.add(number, form, 0)
        scan.add(number, form, 0)
    check_index(index)
    assert assert_same(index, scan, random_batch(rng, 40), seed) > 0
    check_index(index)
    for number in range(100):
        index.remove(number)
    assert msgspec.msgpack.decode(index.export_statistics(), type=selectivity.Statistics).attributes == []
