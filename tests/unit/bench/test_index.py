"""`python -m bench` lists the benchmarks."""

import re

from bench.__main__ import ROOT, index


def test_every_benchmark_has_a_summary():
    listed = index()
    assert {"edge", "fleet", "fleet.mixed", "throughput"} <= listed.keys()
    assert not {"autoscale.trial", "workloads", "fleet.load"} & listed.keys()
    assert all(listed.values())


def test_a_page_of_the_manual_names_every_benchmark():
    manual = " ".join(path.read_text(encoding="utf-8") for path in ROOT.parent.glob("docs/**/*.md"))
    assert [name for name in index() if not re.search(rf"bench\.{name}\b", manual)] == []
