"""TLS support for a node.

- ``certificates`` loads and validates the node's certificates, and ``reloading`` reloads them on change.
- ``listener`` and ``connection`` implement the server side of TLS.
- ``trust`` closes incoming and outgoing connections whose certificates may no longer be valid.
"""
