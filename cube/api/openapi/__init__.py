"""Generate /v1/openapi.json from the routes and their handlers."""
