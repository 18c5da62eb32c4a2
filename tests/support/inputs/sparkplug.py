"""Sample Sparkplug B messages."""

from tests.support.inputs.payloads import metric, sparkplug

BIRTH = sparkplug(metric(name="Inputs/Temp", alias=0, datatype=2, int=7), metric(name="on", alias=1, bool=True))
DATA = sparkplug(metric(alias=0, int=2**32 - 5))
