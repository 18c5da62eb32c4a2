# Makes `kubectl drain` leave two workers ready for clients.
# Kubernetes cannot count the replicas of a RayCluster, so the budget must be a number in minAvailable. Percentages and
# maxUnavailable do not work.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kittiwake
spec:
  minAvailable: 2
  selector:
    matchLabels:
      ray.io/cluster: kittiwake
      ray.io/node-type: worker
