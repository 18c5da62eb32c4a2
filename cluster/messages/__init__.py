"""The messages between the cluster's processes, and the events and instructions of their state machines.

    base            the base class of all messages
    ids             layer names, and the numbering of clients and subscriptions
    publications    the data path and its acknowledgements
    subscriptions   subscription changes and their confirmations
    relay           the envelope for the next five, which travel between connection points
    retained        queries for retained messages
    forwarded       frames of a client whose durable session is at another connection point
    broker_metrics  per-connection-point statistics for MQTT's $SYS topics
    handover        moves of sessions between connection points
    hand_back       the messages that a member of a shared subscription leaves behind
    matched         the records that exit points write to the matched output
    past            cuts and reads of the matched output, for subscriptions with `since`
    interest        announced sources, and whether subscriptions want them
    membership      joining and leaving
    reports         heartbeats and metrics
    transition      view changes, from Prepare to Retire or Abort
    recovery        replacing failed processes
    rebalancing     evening out the load of the connection points
    sessions        where each client is logged in, and where its durable session is stored
    wills           the coordinator's copies of wills that are not stored yet
    attributes      the attribute names and types of recent publications
    operators       operator requests and replies
    documents       the keys of the JSON in those replies; import these from their module
    referrals       sending new subscribers to partner clusters
    users           distribution of users and permissions
    reload          distribution of a reloaded configuration
    conditions      distribution and control of defined conditions
    erasures        the request to erase devices
    groups          the members and partitions of worker groups
    events          the inputs of state machines
    instructions    their outputs

Import them from `cluster.messages`. Add a new message to the union at the end of its file.

The path of a publication, and what each hop adds:

    client          --Publish frame-->   connection point   session, acceptance time, publisher name
                    --Publications-->    access point       epoch, expected matchers, exit point, sequence numbers
                    --Batch-->           every matcher      the matching subscriptions in its partition
                    --Result-->          exit point         merges the results, orders and deduplicates
                    --Deliver-->         the subscribers' connection points
                    --Notify frame-->    subscriber

Acknowledgements return as Delivered (to the exit point), Acknowledge (to the publisher's connection point) and the
Acknowledged frame. A subscription change travels as ChangeSubscriptions, ApplyChanges, Applied and Changed. It uses the
same lanes as publications, so it stays in order with its client's publications.
"""

from cluster.messages.attributes import AskSeen as AskSeen
from cluster.messages.attributes import AttributeMessage
from cluster.messages.attributes import SeenLately as SeenLately
from cluster.messages.base import Message as Message
from cluster.messages.broker_metrics import AboutMetrics as AboutMetrics
from cluster.messages.broker_metrics import AskBrokerMetrics as AskBrokerMetrics
from cluster.messages.broker_metrics import BrokerMetrics as BrokerMetrics
from cluster.messages.conditions import ConditionAnswer as ConditionAnswer
from cluster.messages.conditions import ConditionMessage
from cluster.messages.conditions import ConditionReport as ConditionReport
from cluster.messages.conditions import ConditionRequest as ConditionRequest
from cluster.messages.conditions import Definition as Definition
from cluster.messages.conditions import Definitions as Definitions
from cluster.messages.conditions import DefinitionsInForce as DefinitionsInForce
from cluster.messages.conditions import DeviceRetired as DeviceRetired
from cluster.messages.conditions import DividePart as DividePart
from cluster.messages.conditions import Part as Part
from cluster.messages.conditions import PartReport as PartReport
from cluster.messages.conditions import RetiredDevice as RetiredDevice
from cluster.messages.conditions import RetireDevice as RetireDevice
from cluster.messages.conditions import StartCondition as StartCondition
from cluster.messages.conditions import definition_warning as definition_warning
from cluster.messages.conditions import restart_warning as restart_warning
from cluster.messages.erasures import ErasureRequest as ErasureRequest
from cluster.messages.events import DISK_FULL as DISK_FULL
from cluster.messages.events import DISK_HUNG as DISK_HUNG
from cluster.messages.events import DISK_SLOW as DISK_SLOW
from cluster.messages.events import HTTP_LISTENER as HTTP_LISTENER
from cluster.messages.events import MAIN_LISTENER as MAIN_LISTENER
from cluster.messages.events import SDK_LISTENER as SDK_LISTENER
from cluster.messages.events import STORE_UNAVAILABLE as STORE_UNAVAILABLE
from cluster.messages.events import Authenticated as Authenticated
from cluster.messages.events import ClientBytes as ClientBytes
from cluster.messages.events import ClientCaughtUp as ClientCaughtUp
from cluster.messages.events import ClientClosed as ClientClosed
from cluster.messages.events import ClientConnected as ClientConnected
from cluster.messages.events import ClientFree as ClientFree
from cluster.messages.events import ClientFull as ClientFull
from cluster.messages.events import ClientPassable as ClientPassable
from cluster.messages.events import ClientReads as ClientReads
from cluster.messages.events import ClientWaited as ClientWaited
from cluster.messages.events import Died as Died
from cluster.messages.events import Event as Event
from cluster.messages.events import FilterParsed as FilterParsed
from cluster.messages.events import Flushed as Flushed
from cluster.messages.events import HandshakeFailed as HandshakeFailed
from cluster.messages.events import JournalRestored as JournalRestored
from cluster.messages.events import LaneDown as LaneDown
from cluster.messages.events import LaneUp as LaneUp
from cluster.messages.events import Loads as Loads
from cluster.messages.events import Nodes as Nodes
from cluster.messages.events import NotStored as NotStored
from cluster.messages.events import OutputClock as OutputClock
from cluster.messages.events import OutputCut as OutputCut
from cluster.messages.events import OutputMarks as OutputMarks
from cluster.messages.events import OutputSealed as OutputSealed
from cluster.messages.events import OutputState as OutputState
from cluster.messages.events import PastRead as PastRead
from cluster.messages.events import PathChecked as PathChecked
from cluster.messages.events import Received as Received
from cluster.messages.events import RoundEnded as RoundEnded
from cluster.messages.events import SpawnFailed as SpawnFailed
from cluster.messages.events import Stored as Stored
from cluster.messages.events import Tick as Tick
from cluster.messages.events import Timed as Timed
from cluster.messages.events import TrustChanged as TrustChanged
from cluster.messages.events import WritesWait as WritesWait
from cluster.messages.forwarded import AboutClient as AboutClient
from cluster.messages.forwarded import FromClient as FromClient
from cluster.messages.forwarded import ToClient as ToClient
from cluster.messages.groups import EndPartition as EndPartition
from cluster.messages.groups import FromMember as FromMember
from cluster.messages.groups import GroupMessage
from cluster.messages.groups import MovePartitions as MovePartitions
from cluster.messages.groups import PartitionsStored as PartitionsStored
from cluster.messages.groups import StoredPartition as StoredPartition
from cluster.messages.groups import ToMember as ToMember
from cluster.messages.hand_back import AboutHandBack as AboutHandBack
from cluster.messages.hand_back import AskMembers as AskMembers
from cluster.messages.hand_back import ListedMember as ListedMember
from cluster.messages.hand_back import MembersListed as MembersListed
from cluster.messages.hand_back import MessagesTaken as MessagesTaken
from cluster.messages.hand_back import OfferMessages as OfferMessages
from cluster.messages.hand_back import SharedMessage as SharedMessage
from cluster.messages.handover import AboutHandover as AboutHandover
from cluster.messages.handover import AboutSession as AboutSession
from cluster.messages.handover import CancelMove as CancelMove
from cluster.messages.handover import CancelSocket as CancelSocket
from cluster.messages.handover import DurableCut as DurableCut
from cluster.messages.handover import DurableOffer as DurableOffer
from cluster.messages.handover import ExpectClients as ExpectClients
from cluster.messages.handover import ForgetMessages as ForgetMessages
from cluster.messages.handover import MemoryCut as MemoryCut
from cluster.messages.handover import MqttOffer as MqttOffer
from cluster.messages.handover import PrepareMove as PrepareMove
from cluster.messages.handover import SdkOffer as SdkOffer
from cluster.messages.handover import ShareMarks as ShareMarks
from cluster.messages.handover import ShareMessages as ShareMessages
from cluster.messages.handover import TransferSession as TransferSession
from cluster.messages.ids import ACCESS_POINT as ACCESS_POINT
from cluster.messages.ids import CONNECTION_POINT as CONNECTION_POINT
from cluster.messages.ids import COORDINATOR as COORDINATOR
from cluster.messages.ids import COORDINATOR_PEER as COORDINATOR_PEER
from cluster.messages.ids import DATA_LAYERS as DATA_LAYERS
from cluster.messages.ids import EXIT_POINT as EXIT_POINT
from cluster.messages.ids import MATCHER as MATCHER
from cluster.messages.ids import NUMBER_BITS as NUMBER_BITS
from cluster.messages.ids import OPERATOR as OPERATOR
from cluster.messages.ids import SESSION_BITS as SESSION_BITS
from cluster.messages.ids import SESSION_MASK as SESSION_MASK
from cluster.messages.ids import SUBSCRIPTION_BITS as SUBSCRIPTION_BITS
from cluster.messages.ids import SUBSCRIPTION_MASK as SUBSCRIPTION_MASK
from cluster.messages.ids import ClientKey as ClientKey
from cluster.messages.ids import Epoch as Epoch
from cluster.messages.ids import Peer as Peer
from cluster.messages.ids import SubscriptionId as SubscriptionId
from cluster.messages.ids import client_key as client_key
from cluster.messages.ids import first_number as first_number
from cluster.messages.ids import slot_of as slot_of
from cluster.messages.ids import subscription_id as subscription_id
from cluster.messages.instructions import AdoptOutput as AdoptOutput
from cluster.messages.instructions import Again as Again
from cluster.messages.instructions import AppendOutput as AppendOutput
from cluster.messages.instructions import Authenticate as Authenticate
from cluster.messages.instructions import Broadcast as Broadcast
from cluster.messages.instructions import CatchUpClient as CatchUpClient
from cluster.messages.instructions import CloseClient as CloseClient
from cluster.messages.instructions import Connect as Connect
from cluster.messages.instructions import CutOutput as CutOutput
from cluster.messages.instructions import DiscardOutputMarks as DiscardOutputMarks
from cluster.messages.instructions import Disconnect as Disconnect
from cluster.messages.instructions import DivertClients as DivertClients
from cluster.messages.instructions import Flush as Flush
from cluster.messages.instructions import Instruction as Instruction
from cluster.messages.instructions import Kill as Kill
from cluster.messages.instructions import Log as Log
from cluster.messages.instructions import NameOutputClients as NameOutputClients
from cluster.messages.instructions import ParseFilter as ParseFilter
from cluster.messages.instructions import PassClient as PassClient
from cluster.messages.instructions import PauseClient as PauseClient
from cluster.messages.instructions import Persist as Persist
from cluster.messages.instructions import PutBack as PutBack
from cluster.messages.instructions import ReadOutput as ReadOutput
from cluster.messages.instructions import ReadPast as ReadPast
from cluster.messages.instructions import RestAccepting as RestAccepting
from cluster.messages.instructions import ResumeClient as ResumeClient
from cluster.messages.instructions import SealOutput as SealOutput
from cluster.messages.instructions import Send as Send
from cluster.messages.instructions import SendClient as SendClient
from cluster.messages.instructions import SendClients as SendClients
from cluster.messages.instructions import ServeClients as ServeClients
from cluster.messages.instructions import SpareOutput as SpareOutput
from cluster.messages.instructions import Spawn as Spawn
from cluster.messages.instructions import Stop as Stop
from cluster.messages.instructions import Store as Store
from cluster.messages.instructions import SuspendClients as SuspendClients
from cluster.messages.instructions import SyncOutputClock as SyncOutputClock
from cluster.messages.interest import AnnouncedSource as AnnouncedSource
from cluster.messages.interest import AskAwake as AskAwake
from cluster.messages.interest import InterestSynced as InterestSynced
from cluster.messages.interest import SourcesAwake as SourcesAwake
from cluster.messages.interest import SourcesChanged as SourcesChanged
from cluster.messages.interest import SourcesWanted as SourcesWanted
from cluster.messages.interest import SyncInterest as SyncInterest
from cluster.messages.matched import Matched as Matched
from cluster.messages.matched import MatchedRun as MatchedRun
from cluster.messages.matched import MatcherHits as MatcherHits
from cluster.messages.membership import AdmitPublishers as AdmitPublishers
from cluster.messages.membership import ClientsClosed as ClientsClosed
from cluster.messages.membership import ClientsMoved as ClientsMoved
from cluster.messages.membership import ClientsStay as ClientsStay
from cluster.messages.membership import DisconnectClients as DisconnectClients
from cluster.messages.membership import Emptied as Emptied
from cluster.messages.membership import Evict as Evict
from cluster.messages.membership import FormerPeers as FormerPeers
from cluster.messages.membership import Gone as Gone
from cluster.messages.membership import Install as Install
from cluster.messages.membership import Installed as Installed
from cluster.messages.membership import Join as Join
from cluster.messages.membership import Left as Left
from cluster.messages.membership import Member as Member
from cluster.messages.membership import MembershipMessage
from cluster.messages.membership import MoveClients as MoveClients
from cluster.messages.membership import Node as Node
from cluster.messages.membership import Serve as Serve
from cluster.messages.membership import Witnesses as Witnesses
from cluster.messages.operators import Answer as Answer
from cluster.messages.operators import ChangeSessions as ChangeSessions
from cluster.messages.operators import ClientsEnded as ClientsEnded
from cluster.messages.operators import DescribeSubscriptions as DescribeSubscriptions
from cluster.messages.operators import EndClients as EndClients
from cluster.messages.operators import Explain as Explain
from cluster.messages.operators import Explained as Explained
from cluster.messages.operators import ListClients as ListClients
from cluster.messages.operators import ListUnreadPayloads as ListUnreadPayloads
from cluster.messages.operators import ListUsage as ListUsage
from cluster.messages.operators import OperatorMessage
from cluster.messages.operators import OperatorRequest as OperatorRequest
from cluster.messages.operators import Status as Status
from cluster.messages.operators import StatusRequest as StatusRequest
from cluster.messages.operators import TraceClient as TraceClient
from cluster.messages.operators import logged_change as logged_change
from cluster.messages.past import ClockSetBack as ClockSetBack
from cluster.messages.past import ClockSynced as ClockSynced
from cluster.messages.past import Cut as Cut
from cluster.messages.past import CutBarrier as CutBarrier
from cluster.messages.past import CutDone as CutDone
from cluster.messages.past import Offsets as Offsets
from cluster.messages.past import PastMessage
from cluster.messages.past import Stamp as Stamp
from cluster.messages.past import StoredRows as StoredRows
from cluster.messages.past import StoredSince as StoredSince
from cluster.messages.past import SyncClock as SyncClock
from cluster.messages.publications import Acknowledge as Acknowledge
from cluster.messages.publications import Batch as Batch
from cluster.messages.publications import Deliver as Deliver
from cluster.messages.publications import Delivered as Delivered
from cluster.messages.publications import NameClients as NameClients
from cluster.messages.publications import PublicationMessage
from cluster.messages.publications import Publications as Publications
from cluster.messages.publications import PublishersFinished as PublishersFinished
from cluster.messages.publications import Result as Result
from cluster.messages.publications import Run as Run
from cluster.messages.rebalancing import ChooseClients as ChooseClients
from cluster.messages.rebalancing import ClientsChosen as ClientsChosen
from cluster.messages.rebalancing import LoadMeasured as LoadMeasured
from cluster.messages.rebalancing import MeasureLoad as MeasureLoad
from cluster.messages.rebalancing import RebalancingMessage
from cluster.messages.rebalancing import Share as Share
from cluster.messages.rebalancing import ShedClients as ShedClients
from cluster.messages.recovery import Rebuild as Rebuild
from cluster.messages.recovery import Rebuilt as Rebuilt
from cluster.messages.recovery import Recover as Recover
from cluster.messages.recovery import RecoveryMessage
from cluster.messages.recovery import Renew as Renew
from cluster.messages.recovery import Resume as Resume
from cluster.messages.referrals import ReferralMessage
from cluster.messages.referrals import ReferralQuotas as ReferralQuotas
from cluster.messages.referrals import Referred as Referred
from cluster.messages.relay import BirthsDeclared as BirthsDeclared
from cluster.messages.relay import FindProgress as FindProgress
from cluster.messages.relay import FoundProgress as FoundProgress
from cluster.messages.relay import Relay as Relay
from cluster.messages.relay import Relayed as Relayed
from cluster.messages.relay import SharedRuleSkipped as SharedRuleSkipped
from cluster.messages.reload import Reload as Reload
from cluster.messages.reload import Reloaded as Reloaded
from cluster.messages.reload import ReloadMessage
from cluster.messages.reports import Heartbeat as Heartbeat
from cluster.messages.reports import ReadingsWait as ReadingsWait
from cluster.messages.reports import Report as Report
from cluster.messages.reports import ReportMessage
from cluster.messages.retained import AboutRetained as AboutRetained
from cluster.messages.retained import FindKeys as FindKeys
from cluster.messages.retained import FindRetained as FindRetained
from cluster.messages.retained import FoundKeys as FoundKeys
from cluster.messages.retained import FoundRetained as FoundRetained
from cluster.messages.retained import KeyHolder as KeyHolder
from cluster.messages.retained import ReplacedRetained as ReplacedRetained
from cluster.messages.retained import ReplaceRetained as ReplaceRetained
from cluster.messages.retained import RetainedPublication as RetainedPublication
from cluster.messages.retained import RetainedSearches as RetainedSearches
from cluster.messages.retained import TakenRetained as TakenRetained
from cluster.messages.retained import TakeRetained as TakeRetained
from cluster.messages.retained import WithdrawnRetained as WithdrawnRetained
from cluster.messages.retained import WithdrawRetained as WithdrawRetained
from cluster.messages.sessions import ClientBegan as ClientBegan
from cluster.messages.sessions import DurableEnded as DurableEnded
from cluster.messages.sessions import DurableHomes as DurableHomes
from cluster.messages.sessions import DurableMoved as DurableMoved
from cluster.messages.sessions import FindHome as FindHome
from cluster.messages.sessions import HomeFound as HomeFound
from cluster.messages.sessions import LatestLogin as LatestLogin
from cluster.messages.sessions import LoginNotice as LoginNotice
from cluster.messages.sessions import LoginNotices as LoginNotices
from cluster.messages.sessions import SessionClosed as SessionClosed
from cluster.messages.sessions import SessionMessage
from cluster.messages.sessions import SessionOpened as SessionOpened
from cluster.messages.sessions import SessionTaken as SessionTaken
from cluster.messages.sessions import TakeoverBarrier as TakeoverBarrier
from cluster.messages.subscriptions import Applied as Applied
from cluster.messages.subscriptions import ApplyChanges as ApplyChanges
from cluster.messages.subscriptions import Changed as Changed
from cluster.messages.subscriptions import ChangeSubscriptions as ChangeSubscriptions
from cluster.messages.subscriptions import GroupMember as GroupMember
from cluster.messages.subscriptions import SubscriptionChange as SubscriptionChange
from cluster.messages.subscriptions import SubscriptionMessage
from cluster.messages.transition import Abort as Abort
from cluster.messages.transition import Begin as Begin
from cluster.messages.transition import Commit as Commit
from cluster.messages.transition import EpochDone as EpochDone
from cluster.messages.transition import EpochEnd as EpochEnd
from cluster.messages.transition import EpochEnded as EpochEnded
from cluster.messages.transition import Failed as Failed
from cluster.messages.transition import GroupCopy as GroupCopy
from cluster.messages.transition import GroupsEnd as GroupsEnd
from cluster.messages.transition import Mark as Mark
from cluster.messages.transition import Prepare as Prepare
from cluster.messages.transition import Prepared as Prepared
from cluster.messages.transition import PublisherSettled as PublisherSettled
from cluster.messages.transition import PublisherState as PublisherState
from cluster.messages.transition import PublisherStates as PublisherStates
from cluster.messages.transition import Ready as Ready
from cluster.messages.transition import Retire as Retire
from cluster.messages.transition import Settled as Settled
from cluster.messages.transition import StreamEnd as StreamEnd
from cluster.messages.transition import Switch as Switch
from cluster.messages.transition import TransitionMessage
from cluster.messages.users import ClientCertificate as ClientCertificate
from cluster.messages.users import PasswordsVerified as PasswordsVerified
from cluster.messages.users import Users as Users
from cluster.messages.users import UsersInForce as UsersInForce
from cluster.messages.users import UsersMessage
from cluster.messages.wills import CopyWill as CopyWill
from cluster.messages.wills import DeleteWillCopy as DeleteWillCopy
from cluster.messages.wills import RestoreWill as RestoreWill
from cluster.messages.wills import WillCopied as WillCopied
from cluster.messages.wills import WillMessage

AnyMessage = (
    PublicationMessage
    | SubscriptionMessage
    | MembershipMessage
    | RebalancingMessage
    | GroupMessage
    | ReportMessage
    | SessionMessage
    | WillMessage
    | OperatorMessage
    | TransitionMessage
    | RecoveryMessage
    | PastMessage
    | Relay
    | AttributeMessage
    | ReferralMessage
    | UsersMessage
    | ReloadMessage
    | ConditionMessage
)
