"""The cluster's image registry, which implements the OCI distribution API at /v2/."""
