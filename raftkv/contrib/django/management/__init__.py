"""The package in which Django discovers management commands."""
