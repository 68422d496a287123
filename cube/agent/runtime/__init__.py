"""Support for the agent's process: logging, reloading, fatal errors and the watchdog."""
