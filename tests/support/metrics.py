"""Reads the pages of ``/metrics``."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families


def metric_in(page: str, name: str, **labels: str) -> float:
    """Return the sum of the samples that have this name and these labels. Without any, that is 0."""
    samples = (each for family in text_string_to_metric_families(page) for each in family.samples)
    return sum(each.value for each in samples if each.name == name and labels.items() <= each.labels.items())
