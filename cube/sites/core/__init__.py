"""Pure logic for the proxy's configuration, certificates, DNS records and traffic."""
