"""Replay the simulator's sequences of releases on real engines, beside Docker Compose.

- shop: the application, which tests/simulation/releases/project.py describes
- hosts: the cluster, Compose's host and the registry
- sides: what can be seen of the project from outside, on either side
- replay: the steps, and the state that both sides must reach after each
- course: the rules for what happens during a deploy
"""
