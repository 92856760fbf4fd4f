"""Tests that need nothing real: they run in virtual time, with connections in memory."""
