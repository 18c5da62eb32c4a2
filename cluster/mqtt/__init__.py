"""MQTT 3.1.1 and 5: the packet codec, and the translation between packets and the broker's native protocol frames.

reasons             reason codes, and the error for protocol violations
packets             the fifteen packet types
fields              reads and writes integers, strings and binary data
properties          reads and writes MQTT 5 properties
reader              splits a byte stream into packets, and decodes PUBLISH
decoding            decodes all other packets
encoding            encodes packets
topics              validates and matches topics, and converts topic filters to content filters
payloads            converts an SDK publication to a topic and a payload
subscription_text   parses a subscription's text, which may include a content filter

connection          the state machine of one client, which uses the modules below
link                the connection's output buffers and negotiated settings
login               converts CONNECT to Hello, resumes the session, and ends it
client_ids          shortens client ids to the length that the cluster allows
publishing          converts PUBLISH to Publish, and returns the acknowledgements
plain_reading       a fast decoder for a device's typical PUBLISH
receipts            deduplicates incoming QoS 2 messages in a persistent session
subscribing         converts SUBSCRIBE to Subscribe, and returns the replies
parse_budget        limits how many topic filters are parsed in one turn
delivering          converts Notify to PUBLISH
plain_delivery      a fast encoder for typical notifications
rule_results        formats the results of a subscription's rule
system_messages     formats the broker's metrics under $SYS
wanted              reports to a device whether its topic has subscribers
exchanges           tracks outgoing PUBLISH packets until they are acknowledged
topic_aliases       assigns the topic aliases of outgoing PUBLISH packets
moving              serialises a connection's state for another process

Numbers in brackets, such as [3.1.2-8], cite normative statements of the MQTT 5.0 standard.
"""
