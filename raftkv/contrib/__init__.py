"""Plug-ins for other projects. Each needs its extra. All but Django's tasks use only the public client."""
