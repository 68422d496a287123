"""Convert the routes that services declare for Traefik, Caddy or nginx-proxy to sites."""
