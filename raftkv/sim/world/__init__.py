"""Virtual time, and the network and files in it. This package knows no node."""
