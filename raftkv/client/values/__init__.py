"""How dicts, lists and models are stored as JSON, and read back. Start reading at ``json_values``."""
