"""Decides how many processes (slices) each broker layer needs. `actors/broker/supervision/autoscaling.py` runs it live.

policy            the sections and keys of a scaling policy
policy_file       loads a policy from YAML
policy_check      finds contradictory values in a policy
summary           describes a policy in a few lines
cron              cron expressions of a policy's schedule
periods           weekly periods in which scaling is suspended
inputs/           the metrics that decisions are based on
model/            the capacity model, fitted to those metrics
grid              the matcher layer as partitions times copies
stages/           the stages that turn metrics into a layer's size
decider           runs the stages for all layers
workers           lets the stages size workers instead
decision          the result of one evaluation
controller        turns decisions into resize requests, and retries failed requests
burst             sends new subscribers to partner clusters, and meters them
nodes             requests Ray nodes and releases them
explain           formats decisions for `kittiwake autoscaler explain`
decision_metrics  the autoscaler's own metrics
simulation/       replays recorded metrics against a policy
"""
