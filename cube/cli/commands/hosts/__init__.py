"""Set up, upgrade and reboot hosts over SSH, for `cube host`."""
