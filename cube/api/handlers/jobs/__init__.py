"""Route handlers that submit, plan, inspect and remove jobs, and control their rollouts."""
