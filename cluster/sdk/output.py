"""Reads the matched output without Spark. Requires PyArrow and NumPy."""

from cluster.output.errors import OffsetsGoneError
from cluster.output.payloads import original_payload
from cluster.output.reader import open_log

__all__ = ["OffsetsGoneError", "open_log", "original_payload"]
