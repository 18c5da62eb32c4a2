"""Loads the matched output into typed Delta Lake tables with aggregates. See `docs/internals/pipeline.md`.

    rounds      `Pipeline`, which loads, aggregates and maintains the tables
    upkeep      follows the changes of other programs, merges files, and deletes expired rows
    rebuilding  builds a table again from its own rows
    erasing     erases devices
    redacting   rewrites a file without their rows
    naming      reads the attributes that name a device from a table's rows
    status      reads the status of the tables, without a Spark session
    changes     reads the aggregates that have changed, without a Spark session
    state       what each commit records, and which offsets the next batch reads
    columns     decides which attributes become columns
    files       decides which files a step reads or rewrites
    loading     writes and commits a batch
    typed       converts the log's rows to a table's rows
    derived     checks and guards the expressions of derived columns
    restoring   converts a table's rows back to the log's rows
    quantities  finds the readings in a table's rows
    staging     reads files for an import, and requests it, without a Spark session
    importing   loads the rows of imports
    parts       writes those rows in the format of the log
    ledger      records what a table has imported, and what waits
    muting      keeps the aggregates of imports from being published
    tuning      the settings of Spark and its JVM
    delta       commits to a Delta table, and deletes its unused files
    folder      reads and writes a table's files with PyArrow
    features    names the features of a Delta table that the pipeline cannot honour

The aggregates:

    aggregates    keeps a table's aggregates equal to those of its rows
    distributing  runs large work on the executors
    computing     computes the windows that a round changes
    scanning      reads the readings of a table's files, without repeats
    draft         changes the files of a table of aggregates
    stored        converts between their rows and windows
    windows       the arithmetic of aggregates
    series        selects and numbers keys and quantities
    periods       divides time into windows
    arrays        shared NumPy and Arrow idioms

`state`, `columns`, `files` and `windows` are pure.
"""
