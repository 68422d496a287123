"""Simulated hosts with an operating system of their own."""
