"""Finds the erased rows of the log, like `cluster/payloads/erasures.py`, for Spark's own Parquet reader."""

import json
from collections.abc import Sequence

from pyspark.sql import Column
from pyspark.sql import functions as F

from cluster.payloads.device_messages import FORWARDED_PUBLISHER
from cluster.payloads.erasures import ErasedDevices
from cluster.spark.attributes import any_of
from cluster.spark.devices import device_name, name_part


def listed_name(keys: Sequence[str]) -> Column:
    forwarded = F.nullif(name_part(FORWARDED_PUBLISHER), F.lit(""))
    own = F.coalesce(device_name(keys[-1:]), forwarded, F.col("publisher"))
    return F.concat_ws(", ", device_name(keys[:-1], fallback=False), own) if keys[:-1] else own


def is_erased(erased: ErasedDevices) -> Column:
    """Return whether a row was accepted no later than the latest erasure of its device. It is never null."""
    accepted_us = F.coalesce(F.unix_micros("time_accepted"), F.lit(0))
    conditions = []
    for keys, untils_us in erased.untils_us.items():
        name = listed_name(keys)
        # Spark searches a map entry by entry, so a hash set first rules out the other devices.
        until_us = F.try_element_at(F.from_json(F.lit(json.dumps(untils_us)), "map<string,long>"), name)
        conditions.append((name.isin(list(untils_us)) & (accepted_us <= until_us)).eqNullSafe(True))
    return any_of(conditions)
