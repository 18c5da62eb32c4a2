"""The capacity model, which predicts utilisation and throughput at any cluster size.

costs          each layer's cost formula and its default coefficients
least_squares  fits the coefficients to measurements
capacity       predicts utilisation, capacity and the required size
speedup        measured speed-up and efficiency of the matcher layer
fitted         trains the model on live metrics, and answers the decider's queries
"""
