"""The Docker Engine implementation of cube.ports.driver. See DESIGN.md."""
