# Makes `kubectl drain` leave three pods ready: the head and two workers, or three workers.
# The head counts because the drain of a worker needs it.
# Kubernetes cannot count the replicas of a RayCluster, so the budget must be a number in minAvailable. Percentages and
# maxUnavailable do not work.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kittiwake-0-27-0
spec:
  minAvailable: 3
  selector:
    matchLabels:
      ray.io/cluster: kittiwake-0-27-0
