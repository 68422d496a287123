"""Read, compare, edit, write and explain job files. Start with read.py."""
