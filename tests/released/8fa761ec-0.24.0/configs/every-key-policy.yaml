# The trigger `load` with all its keys, in percent, and with only the required one.
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: load}
layers:
  connection_point:
    max_replicas: 4
    triggers: [{type: load, target: 0.6}]
  matcher:
    max_replicas: 4
    triggers: [{type: load, target: 60%, min: 40%, max: 75%}]
