"""Types and rules for tokens, keys, applications, privileges and auditing."""
