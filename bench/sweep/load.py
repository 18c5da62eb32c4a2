"""Generates the filters and publications of a sweep, and computes the expected matches by brute force."""

import msgspec
import numpy as np

from bench.common.numpy_scan import NumpyScan
from bench.sweep.clients import Load
from bench.workloads import form, source
from cluster.language import encode_normal

SEED = 1


def make_load(workload: str, subscriptions: int, publications: int) -> Load:
    made = source(workload, subscriptions, publications, SEED)
    scan = NumpyScan()
    forms = []
    for number, conditions in enumerate(made.conditions):
        normal_form = form(conditions)
        scan.add(number, normal_form, 0)
        forms.append(encode_normal(normal_form))
    attributes = made.publications()
    hits = scan.match_decoded(list(attributes))
    return Load(
        forms,
        list(map(msgspec.msgpack.encode, attributes)),
        hits.publication.astype(np.uint32).tobytes(),
        hits.subscription.astype(np.uint32).tobytes(),
    )
