"""Response types shared by all API routes: list pages and error documents."""

import msgspec


class Page[Item](msgspec.Struct, frozen=True):
    """One page of a list. `next` is the cursor of the next page, or null on the last page."""

    items: tuple[Item, ...]
    next: str | None
    index: int


class ProblemError(msgspec.Struct, frozen=True):
    """One of several errors in a request.

    `pointer` locates the error, and `path` gives the same location as a key of the job's file.
    """

    pointer: str
    detail: str
    path: str = ""
    hint: str = ""


class ProblemView(msgspec.Struct, frozen=True, kw_only=True):
    """An RFC 9457 error response. Only some error codes include `leader` and `candidates`."""

    type: str
    title: str
    status: int
    detail: str
    code: str
    hint: str = ""
    errors: tuple[ProblemError, ...] = ()
    request_id: str = ""
    leader: str | msgspec.UnsetType = msgspec.UNSET
    candidates: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
