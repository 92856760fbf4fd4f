"""TLS for a node: its certificates (``certificates``, ``reloading``), and connections (``connection``) that
are incoming (``listener``) or outgoing (``connector``).
"""
