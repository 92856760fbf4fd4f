"""The state machine's engine: command execution, and snapshot export and restore. Start at ``machine.py``."""
