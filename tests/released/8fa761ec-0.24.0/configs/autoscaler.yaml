# A scaling policy that balances latency and cost.
# It keeps the p99 latency below 100 ms, with slices about 60 % busy. It scales out within seconds, and in after minutes.
# To use it, set `autoscaler: autoscaler.yaml` in the cluster's configuration.
# `kittiwake policy check FILE` validates a policy. docs/reference/policies.md describes the keys.
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: balanced}
mode: auto                      # advise: only report decisions; manual: make no decisions
evaluate_interval_s: 2
metrics_interval_s: 1
look_back_period_s: 20

slo:
  - name: delay
    metric: notification_delay_ms
    quantile: 0.99
    target: 100
    window_s: 60
    burn_rate: {fast: {window_s: 60, factor: 10}, slow: {window_s: 900, factor: 2}}
  - name: subscribing
    metric: subscribe_ack_ms
    quantile: 0.99
    target: 500

cost:
  currency: EUR                 # replace these example prices with your own
  replica_hour: {connection_point: 0.02, access_point: 0.02, matcher: 0.04, exit_point: 0.02}
  budget_per_hour: 2.00
  min_efficiency: 0.40          # refuse a size whose predicted speed-up per slice is below 0.4
  min_marginal_speedup: 0.05
  on_conflict: slo

layers:
  connection_point:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.60, min: 0.30, max: 0.75}
      - {type: connections, target_per_replica: 2000}
    upscale_delay_s: 4
    downscale_delay_s: 120
  access_point:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.60, min: 0.30, max: 0.75}
      - {type: slo, name: delay}
    upscale_delay_s: 4
    downscale_delay_s: 120
  matcher:                      # replicas are processes: partitions x copies. Load adds copies, memory adds partitions
    min_replicas: 1
    max_replicas: 16
    min_copies: 1               # with 2, traffic continues on a copy when a matcher crashes
    triggers:
      - {type: load, target: 0.60, min: 0.40, max: 0.75}
      - {type: slo, name: delay}
      - {type: slo, name: subscribing}
      - {type: queue, metric: lane_backlog, target_per_replica: 5000}
      - {type: memory, metric: subscriptions, target_per_replica: 400000}
    upscale_delay_s: 4
    downscale_delay_s: 120
    downscaling_factor: 0.6
    tolerance: {up: 0.10, down: 0.20}
    behavior:
      scale_up: {policies: [{type: percent, value: 200, period_s: 15}, {type: replicas, value: 4, period_s: 15}]}
      scale_down:
        stabilization_window_s: 120
        policies: [{type: replicas, value: 2, period_s: 60}]
  exit_point:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.60, min: 0.30, max: 0.75}
      - {type: slo, name: delay}
    upscale_delay_s: 4
    downscale_delay_s: 120

forecast: {method: linear, horizon: auto}

# capacity: {interest: interest.json}   # initial matching costs, from `kittiwake analyse interest`

guards:
  warmup_s: 10
  min_gain: 0.10
  block_s: 600
  catch_up_s: 30
  require_placeable: true       # growth waits for capacity; with ray.grow, a node is requested from Ray
  hold_peaks_s: 1h              # keep the size between load peaks that recur within this time
  disruption_budget: {max_group_share: 0.50}

fallback:
  failure_threshold: 5
  behavior: current
