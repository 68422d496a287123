"""Shared helpers for the tests of certificates and enrolment."""
