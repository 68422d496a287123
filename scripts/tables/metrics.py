"""Generate the table in docs/reference/metrics.md."""

from collections.abc import Iterator, Sequence

from prometheus_client.core import Metric

from cube.api.recorded_metrics import RecordedMetrics
from cube.api.site_metrics import site_metrics
from cube.api.state_metrics import METRICS
from cube.model.cluster import ClusterState


def reference() -> str:
    header = ["| metric | type | reported by | description |", "|---|---|---|---|"]
    return "\n".join([*header, *sorted(_rows())])


def _rows() -> Iterator[str]:
    for spec in METRICS:
        type_ = "counter" if spec.counts else "gauge"
        yield _row(
            spec.name, spec.labels, type_, "leader" if spec.of_cluster else "node", spec.help
        )
    # prometheus_client has no public way to list the labels of a metric without samples.
    for metric in site_metrics(ClusterState(), {}):
        yield _node_row(metric, vars(metric)["_labelnames"])
    for instrument in RecordedMetrics().registry._collector_to_names:
        for metric in instrument.collect():
            if metric.name.startswith("cube_"):
                yield _node_row(metric, vars(instrument)["_labelnames"])


def _node_row(metric: Metric, labels: Sequence[str]) -> str:
    name = f"{metric.name}_total" if metric.type == "counter" else metric.name
    return _row(name, labels, metric.type, "node", metric.documentation)


def _row(name: str, labels: Sequence[str], type_: str, reporter: str, description: str) -> str:
    selector = f"{{{', '.join(labels)}}}" if labels else ""
    return f"| `{name}{selector}` | {type_} | {reporter} | {description} |"
