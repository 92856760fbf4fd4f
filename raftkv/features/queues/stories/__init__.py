"""What became of a job, as derived from the history of its keys.

| module | what it decides |
|---|---|
| ``finished`` | which jobs have ended, according to the archive |
| ``key_history`` | where a key's past changes are, also after its shard has moved |
| ``story_reader`` | which past changes belong to a job, and whether any are missing |
| ``story`` | what past changes mean |
"""
