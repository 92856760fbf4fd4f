"""Keeps the stored fields that a class doesn't know, when a transaction reads that class and puts it back.

This is a three-way merge of JSON: what was stored, what the class made of it, and what is put. A field that
was stored, but that the class didn't write again, is unknown, and stays in the object that it belongs to.

JSON alone doesn't show whether a name is an old alias, or whether an object has moved or changed its class.
So ``parts.py`` pairs each JSON object with its Python object. ``origins.py`` notes what a read has skipped,
with ``alignment.py`` for lists. ``matching.py`` finds the origin of each object that is put, and
``key_readings.py`` adds the fields.
"""
