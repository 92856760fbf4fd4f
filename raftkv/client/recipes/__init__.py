"""Recipes that need no code on the nodes, such as views and barriers, and what all recipes share."""
