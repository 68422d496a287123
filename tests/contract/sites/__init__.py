"""Contract tests for sites: the proxy, certificates and DNS providers."""
