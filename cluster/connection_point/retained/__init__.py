"""Retained messages: publications with a time to live, which new subscriptions can request.

store             stores one connection point's retained messages
capacity          applies the limits on their number and size
index             finds the candidates for a filter by topic, topic level or attribute value
search            produces one page of the matching publications
in_flight         delays a page that could overtake an older live publication with the same key
initial           merges and deduplicates all connection points' results for one new subscription
retransmissions   finds the results that do not arrive live among the retransmissions after a crash
replacing         keeps one retained message per replacing key across the cluster
exclusive_keys    tracks the keys that can be replaced without asking the peers
peers             numbers and sends the requests to other connection points
searches          requests and produces the pages for new subscriptions
handover          moves the publications of a departing connection point to a peer
erasing           deletes the publications of erased devices
uplink_marks      shows an uplink the key and the lifetime of a retained message
service           retains and withdraws publications, and dispatches the peers' requests
"""
