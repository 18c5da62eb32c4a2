"""Holds back the effects of a change until the change is on disk.

A crash undoes the writes that are not stored. If the matchers had already dropped an ended session's subscriptions, the
session would return with a hole. So every write *closes the gate* until its batch is stored, unless its type is listed
in `journal.UNGATED`. While the gate is closed, these wait:

    what                                                             where
    --------------------------------------------------------------   -----------------------------
    every instruction and message that is not in PASSES, in order    `OutputGate.admit`
    every frame to the changed session's client that is not either   `Output.write`
    the changes to that session's subscriptions at the matchers      `Changes.send`
    the acknowledgements of publications that match that session     `NotificationIntake.deliver`

Holding all output would be simpler, but any batch can be the one that meets a full disk or an unreachable store, and
all traffic would then stop for the whole outage.

The hard case is a recovery, which sends the subscriptions as they are in memory. No publication is acknowledged until
the coordinator has Rebuilt from every connection point, and Rebuilt waits here.
"""

from typing import Final

from cluster import messages
from cluster.connection_point.journal import Journal
from cluster.messages import Instruction, Relay, Send
from cluster.wire import frames
from cluster.wire.codec import encode_message

PASSES: Final[frozenset[type]] = frozenset({
    # These stay within the process.
    messages.Store, messages.Again, messages.Log, messages.Authenticate, messages.ParseFilter, messages.ReadPast,
    messages.PutBack,
    # Sockets end with the process. The frames that they carry are classified below.
    messages.SendClient, messages.CloseClient, messages.PauseClient, messages.ResumeClient, messages.ServeClients,
    messages.SuspendClients, messages.RestAccepting, messages.PassClient, messages.DivertClients,
    messages.CatchUpClient, messages.SendClients,
    # The data path carries all clients' traffic. A changed session's share is held before it enters these messages.
    messages.Publications, messages.ChangeSubscriptions, messages.Delivered, messages.NameClients,
    # These mark a position in the data path, so they must keep their place in it.
    messages.Switch, messages.Renew, messages.EpochEnded, messages.Cut, messages.PublishersFinished,
    # These are about connections, which are not stored, and the logins of ordinary sessions need them.
    messages.SessionOpened, messages.SessionClosed, messages.ClientBegan, messages.TakeoverBarrier, messages.Referred,
    messages.LatestLogin, messages.PasswordsVerified, messages.ClientsClosed, messages.SyncClock,
    # These stand in for the disk while it takes no writes.
    messages.CopyWill, messages.DeleteWillCopy,
    # Queries, their answers, and requests that do not depend on a session's stored state.
    messages.Explained, messages.AskSeen, messages.ConditionRequest, messages.Reloaded, frames.FitChecked,
    frames.SourcesListed,
    # A durable session is sent only what its stored queue contains (`durable/`), and is welcomed once it is stored.
    frames.Notify, frames.NotifyValid, frames.NotifyPast, frames.Dropped, frames.Skipped, frames.Welcome, frames.Held,
    frames.KeptIdentifiers,
    # A client stays connected, and gets its acknowledgements, while its change waits.
    frames.Acknowledged, frames.Ping, frames.AskProgress, frames.Move, frames.TokenRenewed, frames.InterestChanged,
    frames.LeaseRenewed,
})  # fmt: skip
"""The instructions, messages and frames that pass a closed gate."""


def _passes(instruction: Instruction) -> bool:
    if type(instruction) is not Send:
        return type(instruction) in PASSES
    message = instruction.message
    # The bulk stream moves sessions. The other one carries forwarded clients, and requests about retained
    # publications, which wait for their own writes. The channel restores each stream's order.
    return not message.is_bulk if type(message) is Relay else type(message) in PASSES


class OutputGate:
    """The instructions that wait for a batch of the journal."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.held: dict[int, dict[object, Instruction]] = {}
        """By batch in ascending order, the instructions by their content."""

    def admit(self, instructions: list[Instruction]) -> list[Instruction]:
        """Return the held instructions whose batch is stored, followed by those of these that need not wait."""
        journal = self._journal
        out = [one for batch in list(filter(journal.has, self.held)) for one in self.held.pop(batch).values()]
        if not journal.gate_batch:
            return out + instructions
        for one in instructions:
            if _passes(one):
                out.append(one)
                continue
            # Reports are repeated until they are answered. Keeping only the last copy bounds them in a long outage.
            held = self.held.setdefault(journal.gate_batch, {})
            content = (one.peer, encode_message(one.message)) if type(one) is Send else one
            held.pop(content, None)
            held[content] = one
        return out
