"""Authenticate and audit the API's callers, and limit what each of them can see."""
