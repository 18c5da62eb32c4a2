"""Writes settings as documents that every release from 0.25 on reads, and hashes alike.

During an upgrade, the commands of one release meet a cluster of another. They exchange settings in `run.json` and in
reloads, and compare their hashes. A release refuses a key that it does not know, so a *portable* document has a setting
that is newer than 0.25 only if its value is not the default. A new setting needs no entry anywhere.

The settings of 0.25 are always written, because that release hashes them all, and recognises earlier ones by them.
"""

from functools import cache
from typing import Any, get_args

import msgspec
from msgspec.structs import FieldInfo

_TABLE = """
AlertmanagerSink: url url_file text labels headers_file ca_file resend_s expires_s
AppriseSink: url url_file title text give_up_s
Behavior: scale_up scale_down
BrokerSettings: url user password_file ca certificate key server_name
Burn: window_s factor
BurnRates: fast slow
BurstPolicy: partners after_s calm_s budget_per_hour
CapacityPolicy: interest
ChainedCondition: filter of severity place
ClientLimits: connections waiting_clients failures_per_second first_frame_bytes login_ms frame_bytes partial_frame_ms
  publications_per_frame attributes name_bytes string_bytes subscriptions sources cluster_sources computed_steps
  worst_case_steps
ClientPort: host port tls insecure shared advertise proxies ready_port
Config: name data_directory layers client_port ray client_limits filters flow durable valid timing transitions metrics
  autoscaler output users mqtt folding web conditions lanes store sinks ngsi log pipeline processes rebalancing
  device_key hide_empty
ConnectionCount: target_per_replica
Cost: currency replica_hour budget_per_hour max_per_million_notifications min_efficiency min_marginal_speedup
  on_conflict
Disruption: max_replicas_moving max_group_share
DownSettings: filters expires
Durable: sessions queue_messages queue_bytes total_bytes expires_s expires_s_max max_deliver unsettled_ranges
  publisher_away_s dead_letter_bytes await_readers session_bytes
EdgeSettings: upstream prefix outbox down
Fallback: failure_threshold replicas behavior
FallbackReplicas: connection_point access_point matcher exit_point worker
FilterSettings: predicates depth text_bytes list_values conjunctions normal_bytes
Flow: publish_window publish_window_bytes publish_pool_bytes publish_floor_bytes receive_window flight_bytes
  queue_messages queue_bytes stall_ms batch_publications gather_ms publish_first_window gather_less_when_idle
FoldingSettings: keys client_keys client_bytes bytes parts forget_s grace_ms conditions shared_lease_s reconnect_grace_s
  private divide_keys
ForecastPolicy: method season_s horizon raise_only schedule
Guards: warmup_s min_gain block_s catch_up_s require_placeable hold_peaks_s excluded_periods disruption_budget
Interest: publications_per_second matches_per_publication subscriptions bytes_per_publication
KafkaSink: servers topic key options password_file payload
LaneSettings: tls ports insecure
LaneTls: ca certificate key
LayerPolicies: connection_point access_point matcher exit_point worker
LayerPolicy: triggers min_replicas max_replicas initial_replicas upscaling_factor downscaling_factor upscale_delay_s
  downscale_delay_s tolerance behavior
Layers: connection_points access_points matchers exit_points matcher_copies
Load: target min max
LogSettings: format level client_events
MatcherPolicy: triggers min_replicas max_replicas initial_replicas upscaling_factor downscaling_factor upscale_delay_s
  downscale_delay_s tolerance behavior min_partitions min_copies max_copies
MemoryUse: target_per_replica metric
Metadata: name
Metrics: enabled host port token_file insecure interval_ms
MqttDevices: file key second_key decimal rows
MqttListener: host port tls insecure name client_certificates ciphers
MqttPayload: topic root value preset format attributes numbers lists timezone split
MqttSettings: enabled port origins where payloads separate_copies keep_alive_s_max sys_interval_s listeners
  filter_suffix devices will_hold_s topic_aliases in_flight_messages persistent_policy
NgsiSettings: host port tls insecure names proxies endpoints ca give_up_s
Objective: name target metric quantile window_s budget burn_rate
OutboxSettings: bytes age full backlog send retained grace window compress
OutputSettings: path all segment_bytes segment_age_s compact_below_bytes compact_to_bytes retention_age_s
  retention_bytes grace_s endpoint region credentials_file backlog_bytes budget_bytes payloads group_readable
Partner: name url max_subscribers subscriber_hour
PipelinePostgres: url url_file
PipelineSettings: to spark tables postgres supervised interval_s endpoint region credentials_file
PostgresSink: table url url_file columns payload
Prices: connection_point access_point matcher exit_point
ProcessSettings: placement busy_cores split_after_s merge_after_s follows
Queue: target_per_replica metric
Rate: type value period_s
Ratio: of one_per
RaySettings: address cpus_per_role placement lane_host spares start_timeout_s grow
RebalancingSettings: automatic clients_per_s follow_keys disconnect_subscribers
Scaling: stabilization_window_s policies select_policy
ScalingDown: stabilization_window_s policies select_policy
ScalingPolicy: apiVersion kind metadata layers mode paused evaluate_interval_s metrics_interval_s look_back_period_s
  timezone slo cost forecast transition capacity guards fallback burst
Scheduled: cron layer min_replicas for_s
Sink: filter user password_file policy enabled webhook apprise postgres kafka alertmanager timezone ignore_mutes time
  strict_order processes
Slo: name
SplitMerge: split_above_ms merge_below_ms window_n min_window_s max_window_s
StoreSettings: url password_file
TableSettings: filter key time columns expect every timezone stamps publish rows_retention_s aggregates_retention_s
  versions_retention_s messages fallback derive
Timing: client_heartbeat_ms role_heartbeat_ms role_lost_ms machine_lost_ms client_ping_ms
TlsFiles: certificate key client_ca client_crl tickets
Tolerance: up down
TransitionPolicy: strategy
Transitions: strategy wave_groups wave_bytes slow_switch_ms start_timeout_ms prepare_timeout_ms move_clients_ms
  wave_floor_bytes
Utilization: target min max
ValidSettings: publications bytes for_s_max forwarded
WebHistory: raw_days
WebPush: contact endpoints
WebReadings: station quantity time latitude longitude timezone time_published
WebSettings: enabled host port tls insecure names proxies embed user password_file ca title readings limits quantities
  outline tiles credit history grafana viewers viewers_per_address api login conditions noun push
WebhookSink: url url_file format text secret_file headers headers_file ca_file per timeout_s give_up_s accepted_statuses
  refused_statuses proxy proxy_file payload
"""
ALWAYS_WRITTEN = {
    name: frozenset(keys.split())
    for name, keys in (line.split(":") for line in _TABLE.replace("\n ", "").strip().splitlines())
}
"""The keys that each class of settings had in 0.25. Never add one; if a class is renamed, rename it here too."""


def portable(settings: Any) -> Any:
    """Return the portable document of a configuration, a scaling policy or a part of one."""
    document = msgspec.to_builtins(settings)
    _drop_later_defaults(settings, document)
    return document


def has_default(settings: msgspec.Struct, field: FieldInfo) -> bool:
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return bool(getattr(settings, field.name) == default)


def _drop_later_defaults(value: Any, document: Any) -> None:
    if isinstance(value, msgspec.Struct):
        for field, is_later, is_nested in _fields_of(type(value)):
            if is_later and has_default(value, field):
                document.pop(field.encode_name, None)
            elif is_nested:  # a device table is too large to be searched in vain
                _drop_later_defaults(getattr(value, field.name), document.get(field.encode_name))
    elif isinstance(value, dict):
        _drop_later_defaults([*value.values()], [*document.values()])
    elif isinstance(value, list | tuple):
        for inner, written in zip(value, document, strict=True):
            _drop_later_defaults(inner, written)


@cache
def _fields_of(kind: type[msgspec.Struct]) -> list[tuple[FieldInfo, bool, bool]]:
    """Return each field, whether it is newer than 0.25, and whether it can hold further classes of settings."""
    earlier = ALWAYS_WRITTEN.get(kind.__name__, ())
    return [(one, one.encode_name not in earlier, bool(classes_in(one.type))) for one in msgspec.structs.fields(kind)]


def classes_in(annotation: Any) -> set[type[msgspec.Struct]]:
    """Return the classes of settings that a type annotation names."""
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        return {annotation}
    return {kind for inner in get_args(annotation) for kind in classes_in(inner)}
