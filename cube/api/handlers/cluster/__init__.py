"""Route handlers for the cluster's settings, join tokens, keys and snapshots."""
