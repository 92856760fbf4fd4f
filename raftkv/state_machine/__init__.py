"""The replicated state machine: it applies commands in log order. Pure: it knows no nodes and no clocks."""
