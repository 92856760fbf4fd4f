"""The release's version. It isn't defined in ``raftkv``, because importing that would bypass the layers."""

__version__ = "0.12.0"
