"""The decisions of an uplink, which forwards readings from one broker to another through an outbox on disk.

`kittiwake edge --upstream` and `kittiwake link` share it. `actors/uplink/` provides the sockets and the disk.

    reading       a reading on its way, and the interface of the privacy rules
    settings      the settings of the connections and of the outbox
    ends          the interfaces of the broker that is read and the broker that is written
"""
