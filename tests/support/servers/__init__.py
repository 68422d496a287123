"""Real third-party servers that tests run on this machine."""
