"""Helpers for unit/api/test_metrics.py, which other tests use too."""

from prometheus_client.parser import text_string_to_metric_families

from tests.fakes.served import Served

Sample = tuple[str, frozenset[tuple[str, str]]]


async def scrape(api: Served) -> dict[Sample, float]:
    """Parse /metrics as Prometheus would, and assert that no sample is duplicated."""
    async with api.client.get("/metrics") as response:
        assert response.status == 200 and response.content_type == "text/plain"
        text = await response.text()
    found: dict[Sample, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            key = sample.name, frozenset(sample.labels.items())
            assert key not in found, key
            found[key] = sample.value
    return found


def sample_key(name: str, **labels: str) -> Sample:
    return name, frozenset(labels.items())
