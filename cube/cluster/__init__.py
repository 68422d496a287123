"""Maintain this node's copy of the state, and track which nodes are alive. See DESIGN.md."""
