"""Draws the history of a seed, and shrinks one that breaks a promise.

Each history leaves out most features, so that the others meet often.
"""

import inspect
import random
from collections import Counter, defaultdict

from django.db import connection

from .actions import ACTIONS, Call
from .actions.site import OPTIONS
from .exemptions import EXEMPTIONS
from .history import History

LENGTH = 40
FEATURES = (*OPTIONS, *ACTIONS)
# The share of histories that have a feature.
USUAL_SHARE = 0.3
SHARES = {
    **dict.fromkeys(["enqueue", "wait", "lease", "ack", "work", "drain", "resume", "undo"], 1),
    **dict.fromkeys(["task", "outcomes", "nack", "after", "retry_batch", "skip_batch"], 0.7),
    **dict.fromkeys(
        ["limit", "unique", "cancel_group", "retry", "discard", "pause", "throttle"], 0.5
    ),
    **dict.fromkeys(["max_attempts", "enqueue_by_hand", "edit_payload", "purge"], 0.15),
}


class Dice(random.Random):
    """The random choices of one history."""

    def __init__(self, seed, ledger, forced):
        super().__init__(seed)
        self.ledger = ledger
        self.turn = 0
        self._favorites = {}
        # The features of this history. For an option, the value is the share of jobs that have it.
        self.features = {
            name: self.choice([0.3, 0.5, 0.9])
            for name in FEATURES
            if self.random() < SHARES.get(name, USUAL_SHARE) or name in forced
        }

    def uses(self, option):
        return self.random() < self.features.get(option, 0)

    def draw(self, choices):
        return choices(self) if callable(choices) else self.choice(choices)

    def favorite(self, values):
        """Return one of the values, and mostly the same, so that jobs meet at one key."""
        value = self.choice(list(values))
        favorite = self._favorites.setdefault(tuple(values), value)
        return favorite if self.random() < 0.7 else value

    def job(self, *states):
        """Return a job, in one of these states if there is one."""
        return self.choice(self.ledger.find(*states) or self.ledger.find())


def play_seed(clock, seed, forced=(), *, is_strict=True):
    if unknown := sorted(set(forced).difference(FEATURES)):
        raise LookupError(f"Unknown features {unknown}. Choose from: {', '.join(FEATURES)}.")
    history = History(clock, is_strict=is_strict)
    dice = Dice(seed, history.ledger, forced)
    return history.run(_draw_calls(history, dice), ACTIONS["finish"].draw(dice))


def _draw_calls(history, dice):
    """Yield each call after the last one was played, so that it can choose among real jobs."""
    actions = [action for name, action in ACTIONS.items() if name in dice.features]
    for _ in range(LENGTH):
        dice.turn += 1
        possible = [action for action in actions if action.needs(history)]
        [action] = dice.choices(possible, [action.weight for action in possible])
        yield action.draw(dice)


def replay(clock, calls, *, is_strict=True):
    """Play these calls, and `finish` unless that is the last of them."""
    history = History(clock, is_strict=is_strict)
    if calls and calls[-1].name == "finish":
        return history.run(calls[:-1], calls[-1])
    return history.run(calls, Call("finish", {}))


def report(history, seed, forced=()):
    """Describe a history that has failed, with the command that plays its seed again."""
    variables = f"HISTORIES=1 HISTORIES_SEED={seed}"
    if forced:
        variables += f" HISTORIES_WITH={','.join(forced)}"
    if history.is_strict:
        variables += " HISTORIES_STRICT=1"
    command = f"python3 runtests.py --database {connection.vendor} tests.histories.test_search"
    calls = "".join(f"    {call}\n" for call in history.played)
    return (
        f"Seed {seed} fails with {history.breach.name}:\n{calls}{history.breach.details}\n"
        f"To play it again, run:\n    {variables} {command}"
    )


class Tally:
    """Counts the histories with each mild finding, and those that each exemption has ended."""

    def __init__(self):
        self.played = 0
        self.mild_seeds = defaultdict(list)
        self.exemptions = Counter({exemption.__name__: 0 for exemption in EXEMPTIONS})

    def add(self, seed, history):
        self.played += 1
        for name in history.mild_findings:
            self.mild_seeds[name].append(seed)
        if history.breach and history.breach.exemption:
            self.exemptions[history.breach.exemption] += 1

    def __str__(self):
        lines = [f"Histories played: {self.played}", "With a mild finding:"]
        for name, seeds in sorted(self.mild_seeds.items()):
            lines.append(f"{len(seeds):6} {name}, such as seed {seeds[0]}")
        if not self.mild_seeds:
            lines.append("  none")
        lines.append("Ended by an exemption:")
        lines += [f"{count:6} {name}" for name, count in self.exemptions.most_common()]
        return "\n".join(lines)


def shrink(history):
    """Return a history that breaks the same promise, and has no call or argument to spare."""
    shrinker = _Shrinker(history)
    shrinker.drop_actions()
    for size in (16, 8, 4):
        shrinker.drop_calls(size)
    calls = None
    while calls != shrinker.calls:
        calls = shrinker.calls
        shrinker.drop_calls(2)
        shrinker.drop_calls(1)
        shrinker.drop_arguments()
    return shrinker.history


class _Shrinker:
    def __init__(self, history):
        self.history = history

    @property
    def calls(self):
        return self.history.played

    def drop_actions(self):
        for name in sorted({call.name for call in self.calls}):
            self._try([call for call in self.calls if call.name != name])

    def drop_calls(self, size):
        for start in reversed(range(0, len(self.calls), size)):
            self._try(self.calls[:start] + self.calls[start + size :])

    def drop_arguments(self):
        for index, call in enumerate(self.calls):
            parameters = inspect.signature(ACTIONS[call.name].function).parameters
            for name in call.arguments:
                if (
                    name not in parameters
                    or parameters[name].default is not inspect.Parameter.empty
                ):
                    self._drop_argument(index, name)

    def _drop_argument(self, index, name):
        calls = [Call(call.name, dict(call.arguments)) for call in self.calls]
        if index < len(calls):
            calls[index].arguments.pop(name, None)
            self._try(calls)

    def _try(self, calls):
        history = replay(self.history.clock, calls, is_strict=self.history.is_strict)
        if history.has_failed and history.breach.name == self.history.breach.name:
            self.history = history
