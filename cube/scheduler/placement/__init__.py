"""Choose nodes for tasks, and choose tasks to preempt or rebalance."""
