"""Support for building local images and pushing them to the cluster."""
