# A scaling policy that puts cost first.
# It keeps slices about 80 % busy, and adds one only if the gain justifies the price. The budget overrides the latency
# objective.
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: cost-first}
evaluate_interval_s: 5
metrics_interval_s: 1
look_back_period_s: 30

slo:
  - name: delay
    metric: notification_delay_ms
    quantile: 0.95
    target: 500
    window_s: 120

cost:
  currency: EUR                 # replace these example prices with your own
  replica_hour: {connection_point: 0.02, access_point: 0.02, matcher: 0.04, exit_point: 0.02}
  budget_per_hour: 0.50
  max_per_million_notifications: 0.50
  min_efficiency: 0.60
  min_marginal_speedup: 0.15
  on_conflict: cost

layers:
  connection_point:
    min_replicas: 1
    max_replicas: 4
    triggers: [{type: load, target: 0.80, min: 0.60, max: 0.90}, {type: connections, target_per_replica: 5000}]
    upscale_delay_s: 30
    downscale_delay_s: 30
    behavior: &quickly {scale_down: {stabilization_window_s: 30, policies: [{type: percent, value: 100, period_s: 15}]}}
  access_point:
    min_replicas: 1
    max_replicas: 4
    triggers: [{type: load, target: 0.80, min: 0.60, max: 0.90}, {type: slo, name: delay}]
    upscale_delay_s: 30
    downscale_delay_s: 30
    behavior: *quickly
  matcher:
    min_replicas: 1
    max_replicas: 8
    triggers:
      - {type: load, target: 0.80, min: 0.60, max: 0.90}
      - {type: slo, name: delay}
      - {type: memory, metric: subscriptions, target_per_replica: 800000}
    upscale_delay_s: 30
    downscale_delay_s: 30
    behavior: *quickly
  exit_point:
    min_replicas: 1
    max_replicas: 2
    triggers: [{type: load, target: 0.80, min: 0.60, max: 0.90}, {type: slo, name: delay}]
    upscale_delay_s: 30
    downscale_delay_s: 30
    behavior: *quickly

guards:
  warmup_s: 20
  min_gain: 0.20
  block_s: 900
  catch_up_s: 60
  hold_peaks_s: 0               # scale in even if another load peak is likely
