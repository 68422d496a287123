"""The client's methods for notification targets."""

from urllib.parse import quote

from cube.client.base import BaseClient
from cube.model.views.answers import Page
from cube.model.views.notifications import NotifyTargetChanged, NotifyTargetView, NotifyTestView

_PATH = "/v1/notifications"


class NotificationClient(BaseClient):
    """The part of Client that manages notification targets."""

    def notify_targets(self) -> list[NotifyTargetView]:
        return self._all(_PATH, Page[NotifyTargetView])

    def add_notify_target(self, name: str, url: str, *, heartbeat: bool) -> NotifyTargetChanged:
        body = {"name": name, "url": url, "heartbeat": heartbeat}
        return self._write_json("POST", _PATH, NotifyTargetChanged, body)

    def remove_notify_target(self, name: str) -> NotifyTargetChanged:
        return self._write("DELETE", f"{_PATH}/{quote(name, safe='')}", NotifyTargetChanged)

    def test_notify_target(self, name: str) -> NotifyTestView:
        return self._write("POST", f"{_PATH}/{quote(name, safe='')}/test", NotifyTestView)
