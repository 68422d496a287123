"""Read and change DNS records at a hosted provider or an RFC 2136 server."""
