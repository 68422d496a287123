"""Pure logic that derives a node's network plan and DNS answers from the state."""
