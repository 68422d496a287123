"""Pure logic that decides where blobs are stored and which images are removed."""
