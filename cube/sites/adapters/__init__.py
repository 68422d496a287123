"""Control Caddy, and communicate with certificate authorities and DNS providers."""
