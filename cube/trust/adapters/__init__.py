"""Implementations of certificates, TLS, encryption and the client that joins a cluster."""
