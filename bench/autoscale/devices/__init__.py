"""`bench.autoscale --pattern devices`: the shipped policy scales a cluster for MQTT devices on one address."""
