"""Find a volume's users, its set and its expected contents."""
