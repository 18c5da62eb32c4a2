"""A proxy that injects network faults, and tests of the SDK's guarantees under those faults."""
