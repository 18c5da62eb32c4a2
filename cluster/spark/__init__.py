"""Reads the matched output (the log of matched publications) with Apache Spark.

    spark = session("readings")
    spark.read.format("kittiwake").load("out/")                  see cluster.spark.source
    spark.readStream.format("kittiwake").load("out/")
    read(spark, "out/", filter="no2 > 40")                       see cluster.spark.frames
    readings(read(spark, "out/"), key="meter")                   see cluster.spark.readings
    read_table(spark, "lake/air")                                see cluster.spark.tables
    number("no2"), text("station"), flag("door")                 see cluster.spark.attributes

Requires the `spark` extra.

    session       starts a Spark session
    java          finds a suitable Java runtime
    versions      refuses a Spark or a Java that is too old
    source        the `kittiwake` data source, for batch and streaming queries
    writer        the data source's batch and stream writers
    publishing    publishes rows to the broker without duplicates
    options       the data source's options
    columns       the data source's schema
    offsets       the position of a streaming query
    partitions    divides segments among Spark tasks, and reads them
    opening       opens the log for a query
    frames        creates DataFrames
    tables        reads the pipeline's tables
    retention     corrects the retention properties of Delta tables
    segments      reads segments with Spark's own Parquet reader
    storage       a folder or an S3 prefix as Spark sees it
    filters       translates a filter into a Spark column
    terms         translates arithmetic, `lower` and comparisons between attributes
    places        positions, distances and the geo predicates
    attributes    selects an attribute as a column, regardless of its type
    numerals      the text that counts as a number
    devices       whether a row is a reading, and the name of its device
    erased        whether a row is erased
    times         the event time of a row
    readings      the readings in the rows: device, time, quantity and value
    jobs/         the jobs of `kittiwake analyse`
    pipeline/     loads the log into typed Delta Lake tables
"""

from cluster.spark.attributes import flag, number, text
from cluster.spark.frames import follow, read
from cluster.spark.java import find_java
from cluster.spark.places import distance
from cluster.spark.readings import readings
from cluster.spark.session import register, session
from cluster.spark.tables import read_table

__all__ = [
    "distance",
    "find_java",
    "flag",
    "follow",
    "number",
    "read",
    "read_table",
    "readings",
    "register",
    "session",
    "text",
]
