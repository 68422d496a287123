"""Handlers for /v1/apps, which manage the resource names that each application owns or may use."""

from __future__ import annotations

import msgspec

from cube.api import query
from cube.api.bodies import read_json
from cube.api.call import Call, Reply
from cube.api.errors import invalid
from cube.model.security.apps import NAMES_PER_APP_MAX, App, AppAction, ChangeApp
from cube.model.views.answers import Page
from cube.model.views.apps import AppView


class AppBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to the resource names that an application owns or may use.

    Each name has the form KIND=NAME, such as `secret=smtp`.
    """

    action: AppAction
    names: tuple[str, ...]


async def list_apps(call: Call) -> Reply[Page[AppView]]:
    """List applications, with the resource names that they own or were granted."""
    views = [AppView(name, app.owned, app.granted) for name, app in call.state.apps.items()]
    page, following = query.sorted_page(views, lambda view: view.name, call.query)
    return call.json(Page(tuple(page), following, call.state.index))


async def change_app(call: Call) -> Reply[AppView]:
    """Change which resource names (such as `secret=smtp`) an application owns or was granted."""
    body, data = await read_json(call, AppBody)
    if len(body.names) > NAMES_PER_APP_MAX:
        raise invalid("names", f"must have at most {NAMES_PER_APP_MAX} entries")
    name = call.path("name")
    await call.propose(ChangeApp(name, body.action, body.names), data)
    app = call.state.apps.get(name, App())
    return call.json(AppView(name, app.owned, app.granted))
