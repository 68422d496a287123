"""Image references, manifests, layers and platforms."""
