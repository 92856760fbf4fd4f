"""Time, waiting and background work: ``interface``, on an ``event_loop`` or with ``threads``."""
