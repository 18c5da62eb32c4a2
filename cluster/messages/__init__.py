"""The messages between the cluster's processes, and the events and instructions of their state machines.

    base                 the base class of all messages
    ids                  layer names, and the numbering of clients and subscriptions
    publications         the data path and its acknowledgements
    subscriptions        subscription changes and their confirmations
    relay                the envelope for the next four, which travel between connection points
    valid                queries for retained (valid) publications
    forwarded            frames of a client whose durable session is at another connection point
    broker_metrics       per-connection-point statistics for MQTT's $SYS topics
    handover             migration of durable sessions and rule state
    matched              the records that exit points write to the matched output
    membership, reports  joining and leaving; heartbeats and metrics
    transition           view changes, from Prepare to Retire or Abort
    recovery             replacing failed processes
    sessions             where each client is logged in, and where its durable session is stored
    attributes           the attribute names and types of recent publications
    operators            operator requests and replies
    users                distribution of users and permissions
    conditions           distribution and control of defined conditions
    events, instructions the inputs and outputs of state machines

Import them from `cluster.messages`. Add a new message to the union at the end of its file.

The path of a publication, and what each hop adds:

    client   --Publish frame-->   connection point   session, acceptance time, publisher name
             --Publications-->    access point       epoch, expected matchers, exit point, sequence numbers
             --Batch-->           every matcher      the matching subscriptions in its partition
             --Result-->          exit point         merges the results, orders and deduplicates
             --Deliver-->         the subscribers' connection points
             --Notify frame-->    subscriber

Acknowledgements return as Delivered (to the exit point), Acknowledge (to the publisher's connection point) and the
Acknowledged frame. A subscription change travels as ChangeSubscriptions, ApplyChanges, Applied and Changed. It uses the
same lanes as publications, so it stays in order with its client's publications.
"""

from __future__ import annotations

from cluster.messages.attributes import AskSeen, AttributeMessage, SeenLately
from cluster.messages.base import Message
from cluster.messages.broker_metrics import AboutMetrics, AskBrokerMetrics, BrokerMetrics
from cluster.messages.conditions import (
    ConditionAnswer,
    ConditionMessage,
    ConditionReport,
    ConditionRequest,
    Definition,
    Definitions,
    DefinitionsInForce,
    StartCondition,
)
from cluster.messages.events import (
    MAIN_LISTENER,
    SDK_LISTENER,
    Authenticated,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    ClientFree,
    ClientFull,
    ClientReads,
    Died,
    DiskFull,
    Drained,
    Event,
    FilterParsed,
    Flushed,
    HandshakeFailed,
    JournalRestored,
    LaneDown,
    LaneUp,
    Loads,
    NotStored,
    OutputMarks,
    OutputSealed,
    OutputState,
    Received,
    SpawnFailed,
    Stored,
    Tick,
)
from cluster.messages.forwarded import AboutClient, FromClient, ToClient
from cluster.messages.handover import (
    AboutHandover,
    AboutSession,
    BringSession,
    FoldsTaken,
    HandFolds,
    HandSession,
    KeepSession,
)
from cluster.messages.ids import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR,
    COORDINATOR_PEER,
    DATA_LAYERS,
    EXIT_POINT,
    MATCHER,
    NUMBER_BITS,
    OPERATOR,
    SESSION_BITS,
    SESSION_MASK,
    SUBSCRIPTION_BITS,
    SUBSCRIPTION_MASK,
    ClientKey,
    Epoch,
    Peer,
    SubscriptionId,
    client_key,
    first_number,
    slot_of,
    subscription_id,
)
from cluster.messages.instructions import (
    AdoptOutput,
    Again,
    AppendOutput,
    Authenticate,
    Broadcast,
    CloseClient,
    Connect,
    Disconnect,
    Flush,
    Instruction,
    Kill,
    Log,
    NameOutputClients,
    ParseFilter,
    PauseClient,
    Persist,
    ReadOutput,
    RestAccepting,
    ResumeClient,
    SealOutput,
    Send,
    SendClient,
    ServeClients,
    Spawn,
    Stop,
    Store,
)
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.messages.membership import (
    ClientsMoved,
    Drain,
    Emptied,
    Gone,
    Install,
    Installed,
    Join,
    Left,
    Member,
    MembershipMessage,
    MoveClients,
    Serve,
)
from cluster.messages.operators import (
    Answer,
    Explain,
    Explained,
    ListClients,
    ListUnreadPayloads,
    ListUsage,
    OperatorMessage,
    OperatorRequest,
    Status,
    StatusRequest,
)
from cluster.messages.publications import (
    Acknowledge,
    Batch,
    Deliver,
    Delivered,
    NameClients,
    PublicationMessage,
    Publications,
    Result,
    Run,
)
from cluster.messages.recovery import Rebuild, Rebuilt, Recover, RecoveryMessage, Renew, Resume
from cluster.messages.relay import Relay, Relayed, SharedRuleSkipped
from cluster.messages.reports import Heartbeat, Report, ReportMessage
from cluster.messages.sessions import (
    ClientBegan,
    DurableEnded,
    DurableHomes,
    DurableMoved,
    FindHome,
    HomeFound,
    SessionClosed,
    SessionMessage,
    SessionOpened,
    SessionTaken,
    TakeoverBarrier,
)
from cluster.messages.subscriptions import (
    Applied,
    ApplyChanges,
    Changed,
    ChangeSubscriptions,
    GroupMember,
    SubscriptionChange,
    SubscriptionMessage,
)
from cluster.messages.transition import (
    Abort,
    Begin,
    Commit,
    EpochDone,
    EpochEnd,
    EpochEnded,
    Failed,
    GroupCopy,
    GroupsEnd,
    GroupsTaken,
    Mark,
    Prepare,
    Prepared,
    PublisherSettled,
    PublisherState,
    PublisherStates,
    Ready,
    Retire,
    Settled,
    StreamEnd,
    Switch,
    TransitionMessage,
)
from cluster.messages.users import Users, UsersInForce, UsersMessage
from cluster.messages.valid import (
    AboutValid,
    FindKeys,
    FindValid,
    FoundKeys,
    FoundValid,
    KeyHolder,
    ReplacedValid,
    ReplaceValid,
    TakenValid,
    TakeValid,
    ValidPublication,
    ValidSearches,
    WithdrawnValid,
    WithdrawValid,
)

AnyMessage = (
    PublicationMessage
    | SubscriptionMessage
    | MembershipMessage
    | ReportMessage
    | SessionMessage
    | OperatorMessage
    | TransitionMessage
    | RecoveryMessage
    | Relay
    | AttributeMessage
    | UsersMessage
    | ConditionMessage
)

__all__ = [
    "ACCESS_POINT",
    "CONNECTION_POINT",
    "COORDINATOR",
    "COORDINATOR_PEER",
    "DATA_LAYERS",
    "EXIT_POINT",
    "MAIN_LISTENER",
    "MATCHER",
    "NUMBER_BITS",
    "OPERATOR",
    "SDK_LISTENER",
    "SESSION_BITS",
    "SESSION_MASK",
    "SUBSCRIPTION_BITS",
    "SUBSCRIPTION_MASK",
    "Abort",
    "AboutClient",
    "AboutHandover",
    "AboutMetrics",
    "AboutSession",
    "AboutValid",
    "Acknowledge",
    "AdoptOutput",
    "Again",
    "Answer",
    "AnyMessage",
    "AppendOutput",
    "Applied",
    "ApplyChanges",
    "AskBrokerMetrics",
    "AskSeen",
    "Authenticate",
    "Authenticated",
    "Batch",
    "Begin",
    "BringSession",
    "Broadcast",
    "BrokerMetrics",
    "ChangeSubscriptions",
    "Changed",
    "ClientBegan",
    "ClientBytes",
    "ClientClosed",
    "ClientConnected",
    "ClientFree",
    "ClientFull",
    "ClientKey",
    "ClientReads",
    "ClientsMoved",
    "CloseClient",
    "Commit",
    "ConditionAnswer",
    "ConditionReport",
    "ConditionRequest",
    "Connect",
    "Definition",
    "Definitions",
    "DefinitionsInForce",
    "Deliver",
    "Delivered",
    "Died",
    "Disconnect",
    "DiskFull",
    "Drain",
    "Drained",
    "DurableEnded",
    "DurableHomes",
    "DurableMoved",
    "Emptied",
    "Epoch",
    "EpochDone",
    "EpochEnd",
    "EpochEnded",
    "Event",
    "Explain",
    "Explained",
    "Failed",
    "FilterParsed",
    "FindHome",
    "FindKeys",
    "FindValid",
    "Flush",
    "Flushed",
    "FoldsTaken",
    "FoundKeys",
    "FoundValid",
    "FromClient",
    "Gone",
    "GroupCopy",
    "GroupMember",
    "GroupsEnd",
    "GroupsTaken",
    "HandFolds",
    "HandSession",
    "HandshakeFailed",
    "Heartbeat",
    "HomeFound",
    "Install",
    "Installed",
    "Instruction",
    "Join",
    "JournalRestored",
    "KeepSession",
    "KeyHolder",
    "Kill",
    "LaneDown",
    "LaneUp",
    "Left",
    "ListClients",
    "ListUnreadPayloads",
    "ListUsage",
    "Loads",
    "Log",
    "Mark",
    "Matched",
    "MatchedRun",
    "MatcherHits",
    "Member",
    "Message",
    "MoveClients",
    "NameClients",
    "NameOutputClients",
    "NotStored",
    "OperatorRequest",
    "OutputMarks",
    "OutputSealed",
    "OutputState",
    "ParseFilter",
    "PauseClient",
    "Peer",
    "Persist",
    "Prepare",
    "Prepared",
    "Publications",
    "PublisherSettled",
    "PublisherState",
    "PublisherStates",
    "ReadOutput",
    "Ready",
    "Rebuild",
    "Rebuilt",
    "Received",
    "Recover",
    "Relay",
    "Relayed",
    "Renew",
    "ReplaceValid",
    "ReplacedValid",
    "Report",
    "RestAccepting",
    "Result",
    "Resume",
    "ResumeClient",
    "Retire",
    "Run",
    "SealOutput",
    "SeenLately",
    "Send",
    "SendClient",
    "Serve",
    "ServeClients",
    "SessionClosed",
    "SessionOpened",
    "SessionTaken",
    "Settled",
    "SharedRuleSkipped",
    "Spawn",
    "SpawnFailed",
    "StartCondition",
    "Status",
    "StatusRequest",
    "Stop",
    "Store",
    "Stored",
    "StreamEnd",
    "SubscriptionChange",
    "SubscriptionId",
    "Switch",
    "TakeValid",
    "TakenValid",
    "TakeoverBarrier",
    "Tick",
    "ToClient",
    "Users",
    "UsersInForce",
    "ValidPublication",
    "ValidSearches",
    "WithdrawValid",
    "WithdrawnValid",
    "client_key",
    "first_number",
    "slot_of",
    "subscription_id",
]
