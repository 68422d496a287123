"""How data is backed up, and what comes back afterwards."""
