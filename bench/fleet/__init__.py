"""Fleets of MQTT devices: a uniform one that measures the cost per device, and a mixed one for tests.

command   `python -m bench.fleet`, and its method
load      the uniform devices and their load processes
traffic   the mixed devices and their messages, without I/O
ledger    what was sent and received, and the verdict
client    the MQTT client of a mixed device
mixed     `MixedFleet`, and `python -m bench.fleet.mixed`
"""
