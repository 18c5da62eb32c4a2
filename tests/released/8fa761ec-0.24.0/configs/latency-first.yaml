# A scaling policy that puts low latency first.
# It keeps capacity for twice the current load, regardless of cost. It scales out immediately, and scales in late and one
# slice at a time.
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: latency-first}
evaluate_interval_s: 1
metrics_interval_s: 1
look_back_period_s: 10

slo:
  - name: delay
    metric: notification_delay_ms
    quantile: 0.99
    target: 50
    window_s: 30
    burn_rate: {fast: {window_s: 30, factor: 5}, slow: {window_s: 300, factor: 1}}

layers:
  connection_point:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.40, min: 0.20, max: 0.50}
      - {type: connections, target_per_replica: 1000}
    upscale_delay_s: 0
    downscale_delay_s: 300
    behavior: &slowly
      scale_up: {policies: [{type: percent, value: 300, period_s: 10}, {type: replicas, value: 4, period_s: 10}]}
      scale_down:
        stabilization_window_s: 300
        policies: [{type: replicas, value: 1, period_s: 60}]
  access_point:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.40, min: 0.20, max: 0.50}
      - {type: slo, name: delay}
    upscale_delay_s: 0
    downscale_delay_s: 300
    behavior: *slowly
  matcher:
    min_replicas: 2
    max_replicas: 16
    min_copies: 2               # traffic continues on a copy when a matcher dies
    triggers:
      - {type: load, target: 0.40, min: 0.25, max: 0.50}
      - {type: slo, name: delay}
      - {type: queue, metric: lane_backlog, target_per_replica: 1000}
      - {type: memory, metric: subscriptions, target_per_replica: 200000}
    upscale_delay_s: 0
    downscale_delay_s: 300
    behavior: *slowly
  exit_point:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.40, min: 0.20, max: 0.50}
      - {type: slo, name: delay}
    upscale_delay_s: 0
    downscale_delay_s: 300
    behavior: *slowly

forecast: {method: holt_winters, season_s: 1d, horizon: auto}

guards:
  warmup_s: 5
  min_gain: 0.05
  block_s: 120
  catch_up_s: 10
  hold_peaks_s: 2h
  disruption_budget: {max_replicas_moving: 8, max_group_share: 0.25}

fallback:
  failure_threshold: 3
  replicas: {matcher: 4}
  behavior: current_if_higher
