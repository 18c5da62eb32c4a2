"""`kittiwake demo`: a local cluster with simulated city data, checked against an oracle."""
