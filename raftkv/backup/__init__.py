"""Backups as a library: what ``raftkv backup``, ``raftkv snapshot verify`` and ``raftkv restore`` do.

A program saves a backup with its client, checks it, and fills the data directory of each new node from it::

    from raftkv import Client, backup

    with Client("http://127.0.0.1:8001") as client:
        saved = backup.save(client, "monday.snap")
    assert backup.verify("monday.snap")["sha256"] == saved["sha256"]
    backup.restore("monday.snap", "new/n1", node_id="n1", cluster="n1=127.0.0.1:9001")

The functions block, and return what the commands print with ``--output json``. They print nothing: pass a
``Progress`` callback to learn how far they are. They raise ``BackupError``, or the client's own error if a
cluster rejects a request. The public names are listed in ``__init__.pyi``, and are imported on first use.

A reading order: ``parts`` (the format, and when a backup is complete), ``download`` (``save``), ``source`` (a
file, or a moment of a continuous backup), ``verification``, ``data_directory`` (``restore``) and ``recovery``. Then
``schedule`` and ``continuous/``, which run until their process ends. ``s3``, ``s3_path`` and
``store_errors`` are the access to S3.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
