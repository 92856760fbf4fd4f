"""The backend of ``raftkv playground``: a real local cluster, and a web page for injecting faults."""
