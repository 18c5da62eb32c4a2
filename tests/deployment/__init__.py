"""Runs the deployment files in `configs/`: the image, the compose file and the manifests for Kubernetes."""
