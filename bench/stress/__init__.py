"""The benchmark of what clients share: messages, budgets, and the broker's time. See `command.py`.

* `command.py`: the list of cases, the options, and the table.
* `size.py`: the full size and the small one.
* `run.py`: one case on one broker, with its limits in time.
* `server.py`: the broker, with its limit in memory.
* `meter.py`: the broker's CPU time, memory and written bytes.
* `clients.py`: publishers and subscribers, and their ledger.
* `fan_out.py`: the cases in which many sessions get the same messages.
* `forgotten.py`: the case of a full budget.
* `uploads.py`: the case of many large packets.
* `floods.py`: the cases in which fleets of `bench.overload` flood the broker.
* `paho_device.py`: a real client that publishes during the storm.
"""
