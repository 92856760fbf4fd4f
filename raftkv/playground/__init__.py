"""``raftkv playground``: real nodes on this machine, and a web page with which to break them."""
