"""The path of a notification from an exit point to its client."""
