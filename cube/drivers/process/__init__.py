"""The process driver, which runs plain processes with limits that outlive the agent.

See DESIGN.md.
"""
