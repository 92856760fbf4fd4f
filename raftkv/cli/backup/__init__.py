"""Commands that back up, restore and recover a store."""
