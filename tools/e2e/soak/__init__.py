"""The soak test: a long run of an application on a secured cluster. See docs/internals/soak.md."""
