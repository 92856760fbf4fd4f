"""TLS for a node: its certificates (``certificates``, ``reloading``), the connections that it accepts
(``listener``, ``connection``), and how long connections in both directions are trusted (``trust``).
"""
