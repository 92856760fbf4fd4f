"""Snapshot handling: writing local snapshots, sending them to followers, and receiving the leader's."""
