"""Pure logic that decides when to notify, and composes the messages."""
