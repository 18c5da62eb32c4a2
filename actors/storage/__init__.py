"""The cluster's persistent state: files in the data directory, or tables in PostgreSQL.

database       opens SQLite files, and runs transactions
postgres       connects to PostgreSQL, and fences its writers
store          the coordinator's state and its history of operations
session_store  a connection point's durable sessions, valid publications and dead letters
output_writer  an exit point's matched output
recording      the autoscaler's recorded signals
users_file     reads, writes and watches users.yaml
stored_users   keeps users.yaml in the store
shared_store   the documents that all machines share through the store
full_disk      detects a full disk
waiting        makes writers wait for disk space or for the store
locks          the errors of file systems without locks
"""
