"""The cluster's persistent state: files in the data directory, or tables in PostgreSQL.

database              opens SQLite files, and runs transactions
checked_database      a SQLite file that notices damage, and continues with its sound rows
checksums             writes and verifies the checksums of rows
commit_records        records how far each file was written
damage                keeps and reports damaged files
start_check           checks a whole data directory
upgrade               copies a data directory's state before its format is raised
postgres_upgrade      fences the writers of an older store, copies its state, and raises its format
session_repair        marks the sessions that damage has left with a gap
postgres              connects to PostgreSQL, and fences its writers
postgres_connection   one connection to the primary: atomic calls, and the detection of a failover
store                 the coordinator's state and its history of operations, in SQLite
postgres_coordinator  the coordinator's state in PostgreSQL
lease                 records which coordinator is active, and its address
store_calls           runs the coordinator's calls to the store off its event loop
session_stores        selects the store of a connection point's durable sessions, retained messages and dead letters
session_store         the sessions in SQLite
dead_letter_files     the dead letters beside a SQLite file
dead_letter_limit     chooses the dead letters to delete at their limit
postgres_sessions     the sessions in PostgreSQL
session_tables        the tables and rows that both stores have
session_log           decides what a commit writes to the log, and when the tables get a checkpoint
net_effect            what the log's records change in the tables
segment_conversion    turns the queued copies of earlier releases into shared messages
session_writer        commits write batches to either store, on a thread
session_import        copies the sessions from SQLite to PostgreSQL
store_import          imports a whole data directory, and keeps a cluster from starting without that data
output_writer         an exit point's matched output
idle_slots            purges erased readings from the logs that have no exit point
output_space          the disk space that this output may use
owner_records         the records of who owns a data directory, an output or a table
output_lock           marks the matched output as in use
output_storage        selects where the matched output's write-ahead files are stored
store_output          the matched output with a store: takeover, recovery and abandoned slots
store_disk            the matched output's write-ahead files as rows in PostgreSQL
output_import         copies a local matched output to the store and object storage
recording             the autoscaler's recorded signals
users_file            reads, writes and watches users.yaml
listed_users          remembers whom the users file has listed
stored_users          keeps users.yaml in the store
shared_store          the documents that all machines share through the store
pending_erasures      the erasures that the next start must carry out
ngsi_key              the key with which the NGSI server encrypts its subscriptions
full_disk             detects a full disk
pauses                spreads the work of the thread that seals the output over time
waiting               makes writers wait for disk space or for the store
locks                 the errors of file systems without locks
secret_files          reads files with passwords
"""
