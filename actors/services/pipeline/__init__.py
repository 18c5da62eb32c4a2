"""The process that runs the Spark pipeline (`cluster/spark/pipeline/`), and exports its aggregates.

places      where the log and the tables are, and the tables' status
owning      which tables are the cluster's own, and their retention
checking    checks the derived columns, for `config check` and a reload
loader      the loop that runs the rounds on a Spark session
exporter    the loop that sends changed aggregates to one destination, and retries
postgres    upserts aggregates into PostgreSQL
publishing  publishes aggregates to the broker
__main__    the process, which runs these loops in threads and reports to the coordinator
supervisor  starts that process, and restarts it

Only `postgres` and `publishing` need the extra `spark` at import, so the others can report that it is missing.
"""
