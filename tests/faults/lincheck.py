"""A linearizability checker for register histories.

It uses Wing and Gong's search algorithm with Lowe's memoization.

Each register is stored as a job through the API. A register has a value and a version. The version
counts the changes, and is 0 if the job does not exist. Each key is checked separately, because a
history is linearizable if the history of every key is linearizable.

An operation that never returned has an unknown outcome. It may have taken effect at any time after
its call, or not at all. Operations that definitely had no effect must be left out of the history.
"""

import enum
from collections.abc import Iterable
from dataclasses import dataclass

# maximum search steps per key (a few seconds' worth); beyond this, the verdict is "undecided"
STEPS_MAX = 2_000_000
SHOWN_MAX = 12  # operations to show around a violation


@dataclass(frozen=True)
class Register:
    version: int = 0
    value: str = ""


@dataclass(frozen=True)
class Read:
    """A read that returned the register state `seen`."""

    seen: Register

    def after(self, now: Register) -> Register | None:
        """Return the register's state after this read, or None if the read contradicts state `now`."""
        return now if now == self.seen else None


@dataclass(frozen=True)
class Write:
    """A write that was acknowledged as `version`.

    If `expected` is set, the write was conditional on the register having that version.
    """

    value: str
    version: int
    expected: int | None = None

    def after(self, now: Register) -> Register | None:
        fits = self.expected in (None, now.version) and self.version == now.version + 1
        return Register(self.version, self.value) if fits else None


@dataclass(frozen=True)
class Refused:
    """A conditional write that was rejected because the version was not `expected`."""

    expected: int

    def after(self, now: Register) -> Register | None:
        return now if now.version != self.expected else None


@dataclass(frozen=True)
class Unknown:
    """A write that may or may not have taken effect."""

    value: str
    expected: int | None = None

    def after(self, now: Register) -> Register | None:
        if self.expected not in (None, now.version):
            return now
        return Register(now.version + 1, self.value)


Action = Read | Write | Refused | Unknown


@dataclass(frozen=True)
class Operation:
    """A client's action on a key, with `call` and `end` times taken from a shared clock."""

    client: int
    key: str
    action: Action
    call: float
    end: float

    def __str__(self) -> str:
        return f"[{self.call:.4f} {self.end:.4f}] client {self.client} {self.action}"


class Verdict(enum.Enum):
    GOOD = "linearizable"
    BAD = "not linearizable"
    UNDECIDED = "undecided"


@dataclass(frozen=True)
class Finding:
    """The result of checking whether the operations on one key are linearizable.

    For a violation, `why` shows the operation that could not be linearized and its neighbors.
    """

    key: str
    verdict: Verdict
    steps: int = 0
    why: str = ""


@dataclass(eq=False)
class _Event:
    """An operation's call or return, as a node in the linked list of unlinearized events."""

    number: int  # index of the operation
    is_call: bool
    before: _Event
    after: _Event
    partner: _Event  # links a call and its return to each other

    @staticmethod
    def new(number: int, *, is_call: bool) -> _Event:
        event = object.__new__(_Event)
        event.number, event.is_call = number, is_call
        event.before = event.after = event.partner = event
        return event

    def take_out(self) -> None:
        self.before.after, self.after.before = self.after, self.before

    def put_back(self) -> None:
        self.before.after = self.after.before = self


def check(history: Iterable[Operation], steps_max: int = STEPS_MAX) -> list[Finding]:
    """Check the history and return one finding per key, sorted by key."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    return [check_key(key, by_key[key], steps_max) for key in sorted(by_key)]


def check_key(key: str, operations: list[Operation], steps_max: int = STEPS_MAX) -> Finding:
    """Check whether the operations on one key are linearizable.

    They are linearizable if some order satisfies two conditions. Each operation must take effect
    between its call and its return. Each response must match the behavior of a single register that
    initially does not exist.
    """
    facts = _Facts(operations)
    if facts.contradiction:
        return Finding(key, Verdict.BAD, 0, facts.contradiction)
    search = _Search(operations, facts)
    try:
        is_good = search.run(steps_max)
    except TimeoutError:
        return Finding(key, Verdict.UNDECIDED, search.steps)
    why = "" if is_good else _describe_failure(operations, search.stuck)
    return Finding(key, Verdict.GOOD if is_good else Verdict.BAD, search.steps, why)


class _Search:
    """A backtracking search that extends a linearization one operation at a time.

    `stuck` is the index of the operation that could not be added to the longest partial
    linearization.
    """

    def __init__(self, operations: list[Operation], facts: _Facts) -> None:
        self.steps = 0
        self.stuck = -1
        self._operations = operations
        self._facts = facts
        self._head = _events(operations)
        self._missing = sum(not isinstance(first.action, Unknown) for first in operations)
        self._fewest = self._missing + 1
        self._now = Register()
        self._placed = 0  # bit set of the operations that have been linearized so far
        self._path: list[tuple[_Event, Register]] = []
        self._tried: set[tuple[int, int]] = set()

    def run(self, steps_max: int) -> bool:
        """Return True if a linearization exists. Raise TimeoutError after `steps_max` steps."""
        event = self._settle()
        while self._missing:
            self.steps += 1
            if self.steps > steps_max:
                raise TimeoutError
            if event.is_call:
                then = self._after(event)
                if then is not None and self._is_new(event, then):
                    self._place(event, then)
                    event = self._settle()
                else:
                    event = event.after
                continue
            # The search reached the return of an operation that it has not linearized, so
            # backtrack.
            if self._missing < self._fewest:
                self._fewest, self.stuck = self._missing, event.number
            choice = self._backtrack()
            if choice is None:
                return False
            event = choice.after
        return True

    def _settle(self) -> _Event:
        """Add all eligible operations that leave the register unchanged to the linearization.

        Adding these operations later could never help the search. Return the event at which the
        search continues.
        """
        event = self._head.after
        while event.is_call:
            self.steps += 1
            if self._after(event) == self._now:
                self._place(event, self._now)
            event = event.after
        return self._head.after

    def _after(self, event: _Event) -> Register | None:
        """Return the register's state after this operation, or None if it cannot come next."""
        action = self._operations[event.number].action
        then = action.after(self._now)
        if isinstance(action, Unknown) and not self._facts.allow(self._now, then):
            return None
        return then

    def _is_new(self, event: _Event, then: Register) -> bool:
        config = ((self._placed | 1 << event.number) & ~self._facts.alike, then.version)
        is_new = config not in self._tried
        self._tried.add(config)
        return is_new

    def _place(self, event: _Event, then: Register) -> None:
        self._path.append((event, self._now))
        self._now = then
        self._placed |= 1 << event.number
        self._missing -= not isinstance(self._operations[event.number].action, Unknown)
        event.take_out()
        event.partner.take_out()

    def _backtrack(self) -> _Event | None:
        """Backtrack to the last operation that changed the register, and return that operation's event."""
        while self._path:
            event, before = self._path.pop()
            is_choice, self._now = self._now != before, before
            self._placed &= ~(1 << event.number)
            self._missing += not isinstance(self._operations[event.number].action, Unknown)
            event.partner.put_back()
            event.put_back()
            if is_choice:
                return event
        return None


class _Facts:
    """The constraints on versions and values that the recorded reads and writes imply.

    Each version is created by exactly one write and has exactly one value. These constraints keep
    the search short when many operations have unknown outcomes.
    """

    def __init__(self, operations: list[Operation]) -> None:
        self.contradiction = ""
        self._made_by: dict[int, Operation] = {}
        self._observed: dict[int, tuple[str, Operation]] = (
            {0: ("", operations[0])} if operations else {}
        )
        for operation in operations:
            action = operation.action
            if isinstance(action, Write):
                other = self._made_by.setdefault(action.version, operation)
                if other is not operation:
                    self._contradict("two writes made one version", other, operation)
                self._record_version(action.version, action.value, operation)
            elif isinstance(action, Read):
                self._record_version(action.seen.version, action.seen.value, operation)
        values = {value for value, _ in self._observed.values()}
        # A bit set of the interchangeable writes. Such a write has an unknown outcome, is
        # unconditional, and has a value that was never read. It can take effect at any time after
        # its call, so only the number of these writes matters.
        self.alike = sum(
            1 << number
            for number, operation in enumerate(operations)
            if isinstance(operation.action, Unknown)
            and operation.action.expected is None
            and operation.action.value not in values
        )

    def _record_version(self, version: int, value: str, operation: Operation) -> None:
        observed, other = self._observed.setdefault(version, (value, operation))
        if observed != value:
            self._contradict("one version had two values", other, operation)

    def _contradict(self, what: str, one: Operation, other: Operation) -> None:
        self.contradiction = (
            self.contradiction or f"no order explains that {what}:\n  {one}\n  {other}"
        )

    def allow(self, now: Register, then: Register | None) -> bool:
        """Return True if a write with an unknown outcome could have changed state `now` into `then`.

        A write that would change nothing never needs to be added to the linearization.
        """
        if then is None or then == now or then.version in self._made_by:
            return False
        observed = self._observed.get(then.version)
        return observed is None or observed[0] == then.value


def _events(operations: list[Operation]) -> _Event:
    """Link all calls and returns in time order and return the head of the list.

    On a tie, calls come first, so that the two operations count as concurrent.
    """
    timed: list[tuple[float, int, _Event]] = []
    for number, operation in enumerate(operations):
        call, end = _Event.new(number, is_call=True), _Event.new(number, is_call=False)
        call.partner, end.partner = end, call
        is_unknown = isinstance(operation.action, Unknown)
        timed.append((operation.call, 0, call))
        timed.append((float("inf") if is_unknown else operation.end, 1, end))
    timed.sort(key=lambda item: item[:2])
    head = last = _Event.new(-1, is_call=False)
    for _, _, event in timed:
        last.after, event.before = event, last
        last = event
    last.after, head.before = head, last
    return head


def _describe_failure(operations: list[Operation], stuck: int) -> str:
    first = operations[stuck]
    near = sorted(operations, key=lambda op: abs(op.end - first.end))[:SHOWN_MAX]
    lines = [f"no order explains {first}; around it:"]
    lines += [f"  {operation}" for operation in sorted(near, key=lambda op: op.call)]
    return "\n".join(lines)
