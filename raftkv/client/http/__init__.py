"""The client's HTTP layer: endpoints, credentials, retries and streams. Start reading at ``executor``."""
