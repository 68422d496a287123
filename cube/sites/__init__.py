"""Route host names to jobs, and maintain their certificates and DNS records. See DESIGN.md."""
