"""Which node should lead, and how soon. Nothing here can affect safety, and the rules import none of it."""
