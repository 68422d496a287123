"""Building local images and pushing them to the cluster."""
