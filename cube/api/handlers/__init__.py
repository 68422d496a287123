"""The route handlers, with one module per resource. The routing table is in cube.api.routes."""
