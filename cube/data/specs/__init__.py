"""Read from a job's spec alone which data it has, and how that is to be protected."""
