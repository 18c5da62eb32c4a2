"""The decisions of an uplink, which forwards readings from one broker to another through an outbox on disk.

`kittiwake edge --upstream` and `kittiwake link` share it. `actors/broker/uplink/` provides the sockets and the disk.

    reading       a reading in transit, and the interface of the privacy rules
    settings      the settings of the connections and of the outbox
    ends          the interfaces of the broker that is read and the broker that is written
    client        what the two ends share if they speak Kittiwake's protocol
    source        the durable subscriber
    destination   the announcing publisher
    interest      what the destination wants, and what it wanted before an outage
    forms         converts a reading between its received, stored and sent forms
    originals     lets the original of a split message cross together with its readings
    dating        corrects the times of a gateway whose clock is wrong
    privacy/      the rules that decide what may leave a site
    store         what the outbox keeps on disk, and the interface of the disk
    outbox        the waiting and the numbered readings, and their limits
    reservation   sends readings without a commit, while the source has them on disk
    reports       the reports that the destination has placed on a gateway
    summaries     the partial aggregates that are sent for them in place of readings
    attempts      finds an item that breaks the connection
    retained      sends retained values again after a loss of state, and only then
    progress      reports up to which time everything has been delivered
    machine       the uplink itself, which connects all of these
    status        the state of an uplink, for people and programs
    metrics       the same for Prometheus
"""
