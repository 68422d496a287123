"""JSON types of the HTTP API, rendered by cube.api and read by cube.client, grouped by resource.

Users rely on these types (docs/api.md), so no field may silently change its name or meaning. Times
are RFC 3339 strings in UTC or None, sizes are bytes, and cores and durations are floats. These
modules import nothing else from the model, so that a client command only has to load msgspec.
Readers ignore unknown fields, so a newer agent may add fields.
"""
