"""HTTP infrastructure shared by all routes: connections, requests, responses and limits.

This package doesn't depend on any route handler.
"""
