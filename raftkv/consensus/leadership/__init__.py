"""The policy for which node leads, and when. Safety doesn't depend on it, and no rule imports it.

- ``priority.py`` ranks the voters, on one scale for all reasons not to lead.
- ``fast_timer.py`` decides when a node campaigns, and ``campaign_delay.py`` when it lets others go first.
- ``handover.py`` decides when a leader transfers leadership, and to whom.
- ``resignation.py`` decides when a leader that can't commit steps down.

A node that *yields* campaigns later than usual. A leader that *hands over* names its successor. One that
*steps down* becomes a follower without naming one, and if it *resigns*, its priority falls, too.
"""
