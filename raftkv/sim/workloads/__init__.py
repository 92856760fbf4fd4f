"""Simulated clients that send requests and check the responses."""
