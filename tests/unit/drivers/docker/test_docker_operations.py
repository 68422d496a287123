import pytest

from cube.drivers.docker.engine.operations import operation_of


@pytest.mark.parametrize(
    ("method", "path", "operation"),
    [
        ("POST", "/v1.47/containers/create?name=x", "create"),
        ("POST", "/v1.47/containers/abc/start", "start"),
        ("POST", "/containers/abc/stop?t=10", "stop"),
        ("GET", "/v1.47/containers/json?all=1", "list"),
        ("GET", "/v1.47/containers/json/json", "inspect"),
        ("GET", "/v1.47/containers/abc/stats?stream=0", "stats"),
        ("DELETE", "/v1.47/containers/abc?force=1", "remove"),
        ("POST", "/v1.47/images/create?fromImage=secret/image", "other"),
        ("GET", "/v1.47/containers/a/b/c", "other"),
        ("GET", "/_ping", "other"),
    ],
)
def test_engine_request_paths_map_to_a_small_set_of_operation_names(
    method: str, path: str, operation: str
) -> None:
    assert operation_of(method, path) == operation
