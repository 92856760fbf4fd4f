"""Tests that need real processes, sockets, threads, signals or other programs."""
