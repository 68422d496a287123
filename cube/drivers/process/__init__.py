"""The process driver, which runs tasks as plain processes.

The processes and their resource limits outlive the agent. See DESIGN.md.
"""
