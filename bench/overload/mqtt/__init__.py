"""The overload benchmark with a fleet of MQTT devices. See `command.py`."""
