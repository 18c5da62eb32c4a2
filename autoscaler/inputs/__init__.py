"""The metrics that the autoscaler bases its decisions on, called signals.

signals    the metrics of one interval
observer   computes signals from the reports of the slices
history    averages signals over the look-back period
recording  the Parquet format of recorded signals
"""
