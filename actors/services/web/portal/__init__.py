"""The state of the live map, without sockets or a clock. `actors/services/web/sockets.py` drives it.

    query         a visitor's choice of quantity and area, and its subscription filter
    quantities    the quantities that the map offers
    positions     the position in a reading, and which positions a visitor sees
    recency       which reading is the newest, and when the next one is overdue
    namesakes     different names for different customers' stations
    coordinates   the names of the attributes that hold a part of a position
    extraction    the numbers, states, position and limit groups of a publication
    series        one quantity at one station: the newest reading, running means and limit crossings
    stations      all series of one quantity
    replay_clock  the time of a replay, robust against sensors with a wrong clock
    picture       the stations that match one query, encoded as frames
    viewers       the connected viewers, their pictures and their pending frames
    alarm_log     pairs the results of the cluster's conditions into alarms

A reading updates a series, and `Portal.refresh` propagates the change to the pictures that contain the station.
"""
