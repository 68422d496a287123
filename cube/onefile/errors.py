"""The error that a build raises."""


class BuildError(Exception):
    """The executable cannot be built. The command line shows the three parts as what, why and try."""

    def __init__(self, what: str, why: str, hint: str) -> None:
        super().__init__(what)
        self.what = what
        self.why = why
        self.hint = hint
