"""Job files: read, compared, changed, written, and explained to people. read.py is where to begin."""
