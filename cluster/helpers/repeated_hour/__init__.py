"""Decides in which pass of a repeated hour a local time without a zone was taken.

When daylight saving time ends, the clocks show one hour twice. A reading is identified by its device, its quantity and
its time, so two passes that got the same times would lose an hour of readings.

A device's time that goes back within that hour begins the second pass. The two kinds of input have different evidence
besides: a file can be surveyed first, and a message has an arrival time.

    hours     finds the repeated hours of a time zone
    series    the attributes that usually name a device and a quantity
    files     decides for the readings of a file
    messages  decides for the readings that devices send
"""
