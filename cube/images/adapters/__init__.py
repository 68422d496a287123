"""Store image blobs on disk, and transfer them between nodes."""
