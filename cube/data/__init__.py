"""The rules that keep the data in volumes safe. See DESIGN.md."""
