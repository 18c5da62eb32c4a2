"""The per-client notification queue, and the policies that apply when it overflows.

interface   `SessionQueue`, which the in-memory and the durable queue implement
chunk       a batch of notifications in columnar form
flight      the client's credit: notifications sent and not yet consumed
drops       dropped notifications that are not yet counted or reported
conflation  finds superseded notifications for the policy latest_per_key
match_index  finds the notifications of one subscription in a long queue
outbox      the in-memory queue and its overflow policies
recent      a bounded history of deliveries and drops, for `kittiwake why`
residence   the state of a session's move
marks       deduplication for a session that has moved to another connection point
recent_publishers  the publishers whose marks a session takes along
silent_publishers  retires the watermarks that may be ahead of a moved session
deduplication      updates a session's marks and recent publishers
guard       enforces a changed permission until the matchers have caught up
"""
