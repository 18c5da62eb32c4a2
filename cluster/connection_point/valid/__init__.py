"""Valid publications: retained publications with a time to live, which new subscriptions can request.

valid             stores one connection point's valid publications
capacity          applies the limits on their number and size
index             finds the candidates for a filter by topic, topic level or attribute value
search            produces one page of the matching publications
initial           merges and deduplicates all connection points' results for one new subscription
initial_delivery  writes the merged results to the client or its durable queue
replacing         keeps one valid publication per replacing key across the cluster
validity          sends and answers the search, withdrawal and handover requests between connection points
"""
