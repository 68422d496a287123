"""Clean up, recover or restore a node while its agent is not running."""
