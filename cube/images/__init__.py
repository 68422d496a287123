"""Store and replicate the images that are pushed to the cluster. See DESIGN.md."""
