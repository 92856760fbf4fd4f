"""Access control: users, roles, tokens, sessions and permissions."""
