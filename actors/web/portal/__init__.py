"""What visitors of the web page see, without sockets or a clock. `actors/web/` runs it.

    question    what a visitor asks for, and the filter of its subscription
    series      one quantity at one station: the newest reading, running means, when a limit was crossed
    stations    all series of one quantity
    city_clock  the time of their newest reading, despite sensors with a wrong clock
    picture     the answer to one question, as frames
    viewers     who looks at which picture, and which frames each viewer is due

A reading changes a series; `Portal.refresh` carries the change to the pictures that cover its station.
"""
