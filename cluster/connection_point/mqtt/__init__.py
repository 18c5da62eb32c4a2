"""MQTT clients of a connection point. The protocol itself is in `cluster/mqtt/`."""
