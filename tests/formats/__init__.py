"""Tests of the stored formats: their numbers, their schemas, and the refusal of newer files."""
