"""Client connections, from accept to close.

connections    opens, pings and closes connections
sessions       creates sessions and sends Welcome
spare_space    lends space to the full queues that may not make publishers wait
login_order    decides which of two logins is newer
notice_board   carries notices about logins and wills to all connection points
clock_sync     orders a device's rows across the exit points' logs
admission      throttles accepting after failed connections
refusal_log    a rate-limited log of refused clients
loss_log       summarises dropped and deleted notifications in the log
client_events  publishes connects and disconnects
sweep          spreads periodic work over the ticks of a second
drop_reports   reports dropped notifications to the client
deletions      logs and counts the unread notifications that are deleted
"""
