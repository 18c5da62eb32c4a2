"""Converts a message's topic and payload to the attributes that filters, rules and the map use.

A message becomes one publication, or one for each of its readings. Decoding refuses nothing: a message that is too
large to split stays whole, a value that cannot be an attribute is skipped and counted, and a payload without any usable
value is recorded for the log and the console. See docs/reference/payloads.md.

    reader           the entry point: applies the rule for a topic, decodes the payload and collects its attributes
    rules            matches topics against the configured payload rules
    presets          the built-in rules for common devices and network servers
    mapping          copies values to standard names such as `station`, `time` and `lat`, and converts numeric text
    paths            looks up a rule's dotted paths in a message
    positions        takes `lat` and `lon` together from one source, and says why a pair is unusable
    remembered       recognises a location that a network server has only remembered
    degrees          parses latitudes and longitudes that are written as text, or as a pair in one field
    devices          the table that gives fixed sensors a position and other attributes
    documents        chooses the values of a decoded payload that form its one reading, and those of its envelope
    splitting        decides which readings a decoded payload contains
    sharing          reports which attributes share one value
    flattening       converts nested objects and lists to attributes, within a publication's limits
    garbage          pauses the cycle collector while a payload is decoded
    formats          detects a payload's format and calls its decoder
    decoded          what decoders return, and their common limits
    text             decodes text, numbers and damaged JSON
    binary           decodes CBOR and MessagePack
    senml            resolves SenML packs
    influx           decodes the InfluxDB line protocol
    ultralight       decodes FIWARE's Ultralight 2.0
    sparkplug        decodes Sparkplug B, and stores the aliases from birth messages
    unread           counters, log lines and samples of what filters cannot see, and the setting that would help
    device_messages  decides whether a message is a reading, and which device it belongs to
    reading_time     decides when a reading was taken
    erasures         decides whether a publication is erased
"""
