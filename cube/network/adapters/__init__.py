"""Configure the kernel's network, and serve DNS to tasks."""
