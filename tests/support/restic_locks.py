"""Shell code for Restic.run that makes restic hang while it holds a lock."""


def hanging_script(*, is_exclusive: bool) -> str:
    """Return a script whose restic stops for good, so that it cannot remove its lock either.

    Both commands lock the repository before they open the file.
    """
    command = "passwd" if is_exclusive else "add"
    return f"""mkfifo /tmp/password
{{ exec 4>/tmp/password; kill -STOP $$; echo hanging; }} &
exec restic --no-cache key {command} --new-password-file=/tmp/password 2>&1
"""
