"""Makes key TTLs count the time of an outage. Start reading at ``counter``."""
