"""Tests of ``raftkv.testing.simulate``. All sleeps here are in virtual time."""
