"""The code of the cases, with one module for each interface. Each module also has the setups that only it needs."""
