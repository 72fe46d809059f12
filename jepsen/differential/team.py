"""The programs of one scene. They run each round locally first, and then on the mounts."""

from collections.abc import Callable, Mapping
from ctypes import c_double

from .calls import Actor, Event, Round
from .program import Hung, Program, Script
from .scenes.scene import cast


class Team:
    def __init__(
        self,
        local: str,
        mounts: Mapping[str, str],
        outage_until: c_double,
        kill_mount: Callable[[str], None],
    ) -> None:
        self.hosts, self._kill_mount = list(mounts), kill_mount
        self._programs = {
            it: Program(it, local, mounts[it.host], outage_until) for it in cast(self.hosts)
        }

    def enter(self, directory: str) -> None:
        """Has every program close its files and turn to another directory."""
        for program in self._programs.values():
            program.ask("enter", directory)
        for program in self._programs.values():
            program.response()

    def play(self, turns: Round) -> list[Event]:
        """Ends early if a result differs. The next round then needs a new directory."""
        groups: list[dict[Actor, Script]] = []
        kills: dict[int, str] = {}
        for turn in turns:
            program = self._programs[turn.actor]
            program.ask("rehearse", turn.calls)
            if not turn.overlaps:
                groups.append({})
            groups[-1].setdefault(turn.actor, []).extend(program.response())
            if turn.kills_mount:
                kills[len(groups) - 1] = turn.actor.host
        events = []
        for number, group in enumerate(groups):
            events += self._together(group)
            if any(it.stops for it in events):
                break
            if number in kills:
                self._kill_mount(kills[number])
        return events

    def _together(self, scripts: dict[Actor, Script]) -> list[Event]:
        # Those that wait for a lock come last, and should be waiting when it is released.
        for actor, script in reversed(scripts.items()):
            self._programs[actor].ask("perform", script)
        events: list[Event] = []
        for actor, script in scripts.items():
            program = self._programs[actor]
            try:
                events += program.response()
            except Hung as error:
                raise Hung(f"{error}: {'; '.join(str(it) for it, _ in script)}") from error
            if events and events[-1].stops:
                # It has stopped, and another program may be waiting for its locks.
                program.ask("enter", "")
                program.response()
        return events

    def end(self) -> None:
        for program in self._programs.values():
            program.end()
