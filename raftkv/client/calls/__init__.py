"""The calls of the clients, one module for each part of the API."""
