"""What raftkv promises, checked from outside in every configuration. See docs/internals/contract.md."""
