"""Store Raft's journal and snapshots on disk."""
