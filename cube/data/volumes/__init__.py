"""What a volume is, who uses it, and what it must hold."""
