"""The REST API's part of sharding: forwards requests to other groups, and combines their answers."""
