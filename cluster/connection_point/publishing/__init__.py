"""The path of a publication from its client to an access point, and of its acknowledgement back.

publication_intake    accepts Publish frames and sends Acknowledged
unstored              holds a retained message until it is on disk
publisher_credit      flow control for publishers
originals             checks the original of a split message that came by HTTP
unmarked              marks the whole messages that a broker of 0.26 forwards
outcomes              counts the outcomes of publications
finished_publishers   announces the publisher instances that need no more deduplication
"""
