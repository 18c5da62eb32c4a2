"""`kittiwake edge`: a complete broker in one process, without Ray.

broker      starts and stops the coordinator and the slices on one event loop
supervisor  starts, replaces and stops the slices for the coordinator
"""
