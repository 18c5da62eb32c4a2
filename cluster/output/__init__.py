"""The matched output: a durable log of publications that exit points write and analytics jobs read.

Rows are first appended to write-ahead files, and later sealed: converted to Parquet segments listed in a manifest.

    schema        the columns
    rows          converts between Python rows and Arrow tables
    write_ahead   the format and recovery of write-ahead files
    sealing       converts write-ahead records to Arrow tables
    segments      writes Parquet segments
    decoding      reads segments in bounded memory
    manifest      the list of a slot's committed segments
    continuity    detects a missing or outdated manifest
    extent        records how far a log has been written
    rebuilding    replaces a lost manifest
    scrubbing     finds damaged files while the log is being written
    identity      the log's ID, which readers save with their offsets
    pairing       keeps write-ahead files with their own log
    slot_log      commits segments, and fences old writers
    publishing    copies manifests from a store to object storage
    tidying       compaction and retention
    erasures      stores the requests to erase devices
    devices       finds the device of each row
    redacting     replaces erased rows with placeholders
    purging       rewrites the segments that have erased rows
    space         divides the disk between the log and delivery
    leases        keeps retention from deleting what another cluster would keep
    loss_guard    detects rows that were lost to a power failure or a full disk
    slot_writer   combines all of the above for one exit point slot
    adopting      seals the write-ahead files of slots without an exit point
    running_lock  marks the log as in use by a cluster
    reader        reads the log while it is being written
    listing       lets readers follow a log on object storage with few requests
    evaluate      evaluates filters on Arrow batches
    subscribed    selects the rows that a subscriber would receive
    payloads      converts rows back to publications, and extracts their original payloads
    past          reads the rows of a subscription with `since`
    verify        checks the log's integrity
    number_set    finds duplicate and missing offsets
    disk          the file system interface
    folders       identifies the machine's boot
    remote_disk   the interface on pyarrow and fsspec file systems
    s3            the interface on S3-compatible object storage
    credentials   reads the keys for that storage
    errors        the exceptions

The exit point decides what to append and prevents duplicates: see `cluster/exit_point/written.py`.
"""
