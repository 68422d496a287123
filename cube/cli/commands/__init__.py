"""The CLI's commands, with one module per command. Helper modules are next to the command that uses
them.
"""
