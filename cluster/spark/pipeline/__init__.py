"""Loads the matched output into typed Delta Lake tables with aggregates. See `docs/internals/pipeline.md`.

    rounds      `Pipeline`, which loads, aggregates and maintains the tables
    upkeep      follows the changes of other programs, merges files, and deletes expired rows
    rebuilding  builds a table again from its own rows
    erasing     erases a device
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
    tuning      the settings of Spark and its JVM
    aggregates  keeps a table's aggregates equal to those of its rows
    periods     divides time into windows
    windows     the arithmetic of aggregates
    scanning    computes aggregates from a table's files
    draft       changes the files of a table of aggregates
    delta       commits to a Delta table, and deletes its unused files
    features    names the features of a Delta table that the pipeline cannot honour

`state`, `columns` and `files` are pure.
"""
