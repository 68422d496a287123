"""Obtain certificates from an ACME authority, such as Let's Encrypt."""
