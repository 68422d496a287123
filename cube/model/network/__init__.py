"""Types and rules for addresses, service names, sites and certificates."""
