"""Unit tests, which run in virtual time with in-memory connections."""
