"""How a client's request reaches the cluster: endpoints, credentials, retries and streams."""
