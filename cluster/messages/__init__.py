"""Every message between the processes of a cluster, and every event and instruction of a machine. Read this first.

    base                 what all messages have in common

    ids                  layers, slots, and how clients and subscriptions are numbered
    publications         from a publisher's connection point to the subscribers', and the acknowledgement back
    subscriptions        changes of subscriptions, to the matchers that own them, and the confirmation back
    relay                carries the next four between connection points, through an access point
    valid                questions and answers about publications that stay valid for a while
    forwarded            a client whose durable session lives at another connection point
    broker_figures       each connection point's part of what MQTT clients find below $SYS
    handover             a durable session moves to another connection point
    matched              the records that exit points write to the matched output
    membership, reports  slices join and leave; heartbeats and measurements
    transition           a view change, from Prepare to Retire or Abort
    recovery             a view in which other processes have taken the place of dead ones
    sessions             where each client is logged in, and where its durable session is kept
    attributes           the attributes and types of recent publications
    operators            operators' requests and their answers
    users                who may log in, and what each user may publish and receive
    conditions           defined conditions: their list, requests to change it, and how they run
    events, instructions what a machine is told, and what it asks its shell to do

Import them from `cluster.messages`. A new message also goes into the union at the end of its file.

The way of a publication, and what each hop adds:

    client   --Publish frame-->   connection point   its session, the time, the publisher's name
             --Publications-->    access point       epoch, the matchers that must answer, exit point, sequences
             --Batch-->           every matcher      which subscriptions of its share match
             --Result-->          exit point         joined over the matchers, in order, once
             --Deliver-->         connection points of the subscribers
             --Notify frame-->    subscriber

and back: Delivered (connection point -> exit point, a run is in the subscribers' queues), Acknowledge (exit point ->
the publisher's connection point), Acknowledged frame. A subscription goes ChangeSubscriptions -> ApplyChanges ->
Applied -> Changed, along the same lanes, so that it keeps its place among the publications of its client.
"""

from __future__ import annotations

from cluster.messages.attributes import AskSeen, AttributeMessage, SeenLately
from cluster.messages.base import Message
from cluster.messages.broker_figures import AboutFigures, AskBrokerFigures, BrokerFigures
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
from cluster.messages.forwarded import AboutClient, ClientSaid, ClientTold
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
from cluster.messages.relay import Relay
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
    "MATCHER",
    "NUMBER_BITS",
    "OPERATOR",
    "SESSION_BITS",
    "SESSION_MASK",
    "SUBSCRIPTION_BITS",
    "SUBSCRIPTION_MASK",
    "Abort",
    "AboutClient",
    "AboutFigures",
    "AboutHandover",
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
    "AskBrokerFigures",
    "AskSeen",
    "Authenticate",
    "Authenticated",
    "Batch",
    "Begin",
    "BringSession",
    "Broadcast",
    "BrokerFigures",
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
    "ClientSaid",
    "ClientTold",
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
    "Tick",
    "Users",
    "UsersInForce",
    "ValidPublication",
    "WithdrawValid",
    "WithdrawnValid",
    "client_key",
    "first_number",
    "slot_of",
    "subscription_id",
]
