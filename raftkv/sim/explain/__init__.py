"""Short simulations for people who learn the protocols: stories, diagrams and comparisons."""
