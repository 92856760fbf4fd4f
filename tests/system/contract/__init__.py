"""Black-box tests for raftkv's guarantees in every configuration. See docs/internals/contract.md."""
