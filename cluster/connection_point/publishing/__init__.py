"""The path of a publication from its client to an access point, and of its acknowledgement back.

publication_intake    accepts Publish frames and sends Acknowledged
publisher_credit      flow control for publishers
publish_permissions   applies the user's role to each publication
originals             checks the original of a split message that came by HTTP
forwarder             batches publications and subscription changes for the access points
outcomes              counts the outcomes of publications
finished_publishers   announces the publisher instances that need no more deduplication
"""
