"""The state machine: it executes commands on the store, and exports it as a snapshot."""
