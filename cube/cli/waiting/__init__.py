"""Progress tracking and display for commands that wait."""
