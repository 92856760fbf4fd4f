"""The simulated environment: virtual time, event loops, networks and files. Independent of the nodes."""
