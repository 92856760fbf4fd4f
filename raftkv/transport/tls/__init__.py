"""TLS support for a node.

- ``certificates`` loads and validates the node's certificates, and ``reloading`` reloads them on change.
- ``chain`` predicts which of them OpenSSL uses, and so when the node's certificate stops working.
- ``listener`` and ``connection`` implement the server side of TLS.
- ``trust`` closes incoming and outgoing connections whose certificates may no longer be valid.
"""
