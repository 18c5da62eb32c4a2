# The manifests for `kubectl apply -k`, which create everything but the Secrets.
# All names but the Service's contain the release, so that an upgrade can start beside the running cluster.
# See docs/how-to/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - config-map.yaml
  - ray-cluster.yaml
  - service.yaml
  - disruption-budget.yaml
  - job.yaml
