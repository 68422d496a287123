"""The formats in which model values are sent, saved and compared."""
