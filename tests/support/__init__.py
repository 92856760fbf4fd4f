"""Code shared by tests. No test file imports from another."""
