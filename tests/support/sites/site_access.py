"""Helpers for contract/sites/test_site_access.py, which other tests use too."""

from cube.model.logins import parse_users
from cube.model.middlewares import BasicAuth, Middleware
from tests.support.logins import ANN, BOB

USERS = {"shop": {"staff": parse_users(f"{ANN}\n{BOB}".encode())}}
LOGIN = Middleware(basic_auth=BasicAuth("staff", "X-User"))
