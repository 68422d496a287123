"""Codes and types that describe failures, warnings and forecasts."""
