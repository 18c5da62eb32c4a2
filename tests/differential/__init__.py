"""Compares Kittiwake with a real Mosquitto, which the tests start on loopback."""
