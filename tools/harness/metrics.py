"""Parsing of ``/metrics`` responses."""

from prometheus_client.parser import text_string_to_metric_families


def sum_metric(page: str, name: str, **labels: str) -> float:
    """Return the sum of the samples with this name and these labels, or 0 if there are none."""
    samples = (sample for family in text_string_to_metric_families(page) for sample in family.samples)
    return sum(
        sample.value for sample in samples if sample.name == name and labels.items() <= sample.labels.items()
    )
