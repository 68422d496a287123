"""The program that copies a volume set's changes. It runs in helper containers; see DESIGN.md."""
