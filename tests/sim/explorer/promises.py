"""For each guarantee, the mutants that break it during a move, each with one schedule that shows this.

`uv run python -m tests.sim.explorer.promises` runs these schedules, with their mutants and without.
"""

import sys
from dataclasses import dataclass

from cluster.index import warm
from tests.sim.explorer.mutants import MUTANTS
from tests.sim.explorer.passes import Replay
from tests.sim.explorer.schedule import Fault, Schedule
from tests.sim.explorer.search import explore, kind_of

SEEDS = 12
"""A change of the product reorders the deliveries, so a proof tries up to this many orders."""


@dataclass(frozen=True)
class Proof:
    """With the mutant, the schedule harms `client` in one of the ways that `kinds` lists.

    victim: who is harmed instead, if that is one of the clients that `client` needs, or the cluster.
    """

    mutant: str
    client: str
    kinds: str
    operation: str = "connection-point-in"
    setup: str = "defaults"
    hold: str = ""
    fault: Fault | None = None
    victim: str = ""

    def _schedule(self, seed):
        faults = (self.fault,) if self.fault else ()
        return Schedule(self.operation, (self.client,), seed, self.setup, self.hold, faults)

    def _is_harmful(self, schedule):
        with MUTANTS[self.mutant]():
            texts = [one.findings.get(self.victim or self.client, "") for one in explore(Replay(schedule))]
        return any(kind_of(text) in self.kinds.split("|") for text in texts)

    def mistake(self):
        """Return why this is no proof, or None."""
        schedule = next(filter(self._is_harmful, map(self._schedule, range(SEEDS))), None)
        if schedule is None:
            return f"is not found: {self._schedule(0).command()} --mutant {self.mutant}"
        if (findings := [one.findings for one in explore(Replay(schedule))]) != [{}]:
            return f"finds {findings} without the mutant: {schedule.command()}"
        return None


LOST, CLUSTER = "lost|hole", "the cluster"
HELD, PASSED, TAKEN = "cp:AboutHandover:held", "cp:PassClient", "cp:AboutHandover:taken"
PROMISES = {
    # The lines of "Delivery" in docs/reference/guarantees.md
    "Exact matching": [
        Proof("filter-widens", "offline-durable", "leak"),
        Proof("move-hides-reload", "guest-clean", f"leak|{LOST}", setup="users", fault=Fault("reload", HELD)),
    ],
    "Order": [
        Proof("queue-arrives-reversed", "offline-durable", "hole|order"),
        Proof("retained-overtakes", "widening-clean", "older", hold="ep0>cp2"),
        Proof("retained-overtakes", "widening-persistent", "older", hold="ep0>cp2"),
        Proof("retained-overtakes", "widening-context", "older", hold="ep0>cp2"),
    ],
    "Retransmission": [
        Proof("taker-deduplicates", "idle-clean", "duplicate", hold="ap0>cp1", fault=Fault("ap0", "stuck"))
    ],
    "Subscription changes": [Proof("change-stays-behind", "changing-clean", "lost", hold="ap0>cp0")],
    "Retained messages": [
        Proof("keyless-retained-dropped", "registers", "retained"),
        Proof("retained-keys-dropped", "registers", "retained"),
        Proof("retained-come-again", "retained-sdk", "duplicate"),
    ],
    "Shared subscriptions": [
        Proof("member-takes-its-messages-along", "member-persistent", "lost", victim="heir-of-persistent"),
        Proof("unacknowledged-stay-with-member", "member-clean", "lost", victim="heir-of-clean"),
        Proof(
            "late-messages-miss-the-group",
            "member-clean",
            "lost",
            hold="ep0>cp2",
            fault=Fault("leave", "stuck"),
            victim="heir-of-clean",
        ),
        Proof(
            "donor-keeps-no-messages",
            "member-clean",
            "lost",
            "balance",
            fault=Fault("stop", "cp:EndSession"),
            victim="heir-of-clean",
        ),
        Proof(
            "abandoned-copy-hands-back-nothing",
            "member-clean",
            "lost",
            fault=Fault("leave", PASSED),
            victim="heir-of-clean",
        ),
        Proof("parcels-never-restored", "member-clean", "lost", fault=Fault("stop", "before"), victim="heir-of-clean"),
    ],
    # The rows of its table
    "SDK, ordinary session": [Proof("window-stays-full", "slow-sdk", LOST)],
    "SDK, durable session": [Proof("durable-queue-stays-behind", "offline-durable", LOST)],
    "durable worker group": [Proof("partition-queue-stays-behind", "manual-group", LOST)],
    "MQTT, clean session, any QoS": [Proof("clean-queue-stays-behind", "slow-clean", LOST)],
    "MQTT, persistent session, QoS 0": [Proof("moved-queue-counts-as-sent", "offline-qos0", LOST)],
    "MQTT, persistent session, QoS 1": [Proof("persistent-queue-stays-behind", "offline-persistent", LOST)],
    "MQTT, persistent session, QoS 2, of a message that was published with QoS 2": [
        Proof("exchanges-stay-behind", "tls-qos2-persistent", "duplicate")
    ],
    "PostgreSQL sink": [Proof("sink-marks-stay-behind", "sink", "duplicate")],
    "webhook, Apprise or Kafka sink": [Proof("sink-queue-stays-behind", "sink", LOST, hold="ap0>cp0")],
    # Those of other pages
    "Wills": [
        Proof("will-never-published", "tls-mortal-clean", "no will"),
        Proof("clean-will-never-stored", "mortal-clean", "no will", fault=Fault("cp2", HELD)),
        Proof("donor-deletes-will-early", "mortal-clean", "no will", "balance", fault=Fault("power", PASSED)),
        Proof("taken-before-will-stored", "mortal-clean", "no will", hold="cp0", fault=Fault("cp0", "stuck")),
        Proof("persistent-will-stays-behind", "tls-mortal-persistent", "no will"),
        Proof(
            "will-changes-identity",
            "tls-mortal-clean",
            "duplicate",
            fault=Fault("cp2", "cp:SaveWatermarks"),
            victim="will-watcher",
        ),
        Proof("move-holds-no-will", "tls-will-clean", "false will"),
        Proof("crash-holds-no-persistent-will", "will-persistent", "false will", "balance", fault=Fault("cp2", HELD)),
        Proof("living-copy-not-claimed", "will-clean", "false will", "balance", fault=Fault("cp2", TAKEN)),
    ],
    "The message store": [
        Proof("message-freed-early", "sharing-offline", "freed", victim=CLUSTER),
        Proof("message-never-freed", "sharing-offline", "holders", victim=CLUSTER),
        Proof("payload-never-freed", "sharing-offline", "liveness", victim=CLUSTER),
        Proof("block-deleted-early", "sharing-offline", "freed", victim=CLUSTER),
        Proof("block-never-deleted", "sharing-offline", "kept", victim=CLUSTER),
        Proof("block-never-rewritten", "sharing-offline", "kept", victim=CLUSTER),
    ],
    "Rule results": [
        Proof("rule-state-stays-behind", "rule-durable", "rule"),
        Proof("rule-counts-its-buffer-again", "rule-durable", "rule|duplicate", hold="ep0>cp2"),
    ],
}


def main():
    warm()  # compiles the index once for all forks
    mistakes = [(one.mutant, one.mistake()) for proofs in PROMISES.values() for one in proofs]
    for mutant, mistake in mistakes:
        print(f"{mutant}: {mistake or 'found'}")
    sys.exit(any(mistake for _, mistake in mistakes))


if __name__ == "__main__":
    main()
