"""The stored results of recent writes, by which a retried write is applied only once."""
