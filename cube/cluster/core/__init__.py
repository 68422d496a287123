"""Pure logic that chooses the voters, the voter that a learner follows, and the time."""
