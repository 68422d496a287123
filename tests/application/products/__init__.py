"""Real products, with clients that find lost writes and rows whose files are gone."""
