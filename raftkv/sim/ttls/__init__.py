"""The simulation that checks, by true time, when keys with a TTL end."""
