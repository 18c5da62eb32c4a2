"""How messages become bytes and come through once and in order. In reading order:

frames       what clients and connection points say to each other
content      what a publication carries besides its attributes
results      how a result of a defined condition is written as attributes
mqtt_state   what a kept MQTT session stores: packet identifiers, and the will
codec        frames and messages to bytes and back
lane         the link between two processes: numbered messages, acknowledged, sent again after a break
columns      many numbers as bytes, read and written at once
sequences    sets of sequence numbers, and the last sequence of each publisher
"""
