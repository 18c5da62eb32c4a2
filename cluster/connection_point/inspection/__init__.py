"""Read-only queries for operators and metrics."""
