"""Tests of the dashboard and the playground, in a real browser."""
