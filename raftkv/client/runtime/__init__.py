"""Time, waiting and background work. ``event_loop`` and ``threads`` both implement ``interface``.

``native_threads`` has what ``threads`` needs under gevent.
"""
