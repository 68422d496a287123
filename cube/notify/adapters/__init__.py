"""Send notifications with Apprise, in a child process."""
