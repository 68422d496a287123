"""JSON types of the HTTP API, grouped by resource.

cube.api renders these types and cube.client reads them. Users rely on them (docs/reference/api.md), so no
field may silently change its name or meaning. Times are RFC 3339 strings in UTC, or None. Sizes are
in bytes. Cores and durations are floats. These modules import nothing else from the model, so that
a client command only has to load msgspec. Readers ignore unknown fields, so a newer agent may add
fields.
"""
