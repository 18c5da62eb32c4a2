"""Takes over, appends to and seals an output log in a store."""

from actors.broker.storage.waiting import once
from cluster.output.manifest import Claim
from tests.support.output.records import CLIENT, SETTINGS, START_US, record


def take_over(output, incarnation, retry=once, slot=1, run="run"):
    return output.take_over(slot, Claim(run, incarnation), SETTINGS, retry)


def append(writer, story, count=3):
    writer.name_clients([(CLIENT, "lab")], [])
    for _ in range(count):
        matched, named = record(story.rng, story.next_sequence)
        writer.append([matched], START_US)
        story.written += named


def seal(writer):
    writer.rotate()
    writer.seal_all()
