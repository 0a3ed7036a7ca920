"""Run the functions that a script declares with ``@migration``, each once and in order.

The progress is stored in a row of the module. It therefore changes atomically with the data that it describes, and a
fork or a rollback carries both along. This file is also compiled into rule modules.

A module cannot see whether its world is new, and the state of an old world may equal the new initial state by chance.
The initial state therefore names the migrations that it does not need. The kernel stores it only for a module without a
state, and the first call moves the names to the progress row. That call may be one of a later version of the script,
which then runs only the migrations that were added since.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from agentworld.values import page

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from agentworld import Rows

PROGRESS_KEY = "progress"
SKIPPED_KEY = "__skipped_migrations__"  # agentworld_client.events.module_state hides it


class Migration:
    """A declared migration. It converts the state if ``table`` is None, and otherwise each row of that table."""

    def __init__(
        self,
        name: str,
        function: Callable[..., Any],
        table: Rows | None,
        batch: int,
        *,
        in_new_worlds: bool | None = None,
    ) -> None:
        self.name = name
        self.function = function
        self.table = table
        self.batch = batch
        self.in_new_worlds = in_new_worlds


class Migrations:
    """The migrations of a script, and their progress in the world."""

    def __init__(self, progress_table: Rows) -> None:
        self.declared: list[Migration] = []
        self._progress_table = progress_table
        self.current_row = ""
        """The row that is being migrated, for the text of a failure."""

    def check_names(self) -> None:
        """Raise ValueError if two migrations have the same name, because the second would never run."""
        names = [migration.name for migration in self.declared]
        for name in names:
            if names.count(name) > 1:
                raise ValueError(f"two migrations have the name {name}; rename one of them")

    def check_start(self, start: Any) -> None:
        """Raise ValueError if the initial state cannot hold the names of the skipped migrations."""
        if self._skipped_names() and not isinstance(start, dict):
            raise ValueError("in_new_worlds=False needs a dict in start(); let the migration check the state instead")

    def mark(self, start: Any) -> None:
        """Add the names of the migrations that new worlds skip to the initial state."""
        if self._skipped_names() and isinstance(start, dict):
            start[SKIPPED_KEY] = self._skipped_names()

    def _skipped_names(self) -> list[str]:
        return [migration.name for migration in self.declared if migration.in_new_worlds is False]

    def unmark(self, state: Any) -> Any:
        """Remove the names that ``mark`` has added from a state, and return them, or None if it has none."""
        return state.pop(SKIPPED_KEY, None) if isinstance(state, dict) else None

    def skip_marked(self, state: Any, module_id: str) -> None:
        """Record the migrations that an initial state does not need as finished."""
        names = self.unmark(state)
        if not names:
            return
        # A module that had only rows gets the initial state with its upgrade, but its rows still have the old shape.
        has_rows = page(f"row/{module_id}/", f"row/{module_id}0", 128)
        for migration in self.declared:
            is_needed = has_rows and (migration.table is not None or not state)
            if migration.name in names and not is_needed and migration.name not in self._progress()["done"]:
                self._finish(migration)

    def pending(self) -> Migration | None:
        """Return the first migration that has not finished, or None."""
        done = self._progress()["done"]
        for migration in self.declared:
            if migration.name not in done:
                return migration
        return None

    def advance(self, migration: Migration, state: Any, *, may_migrate_rows: bool) -> bool:
        """Run one step of a migration, and return whether another migration may start in the same module call.

        A step is one call of the migration's function, or one batch of rows for a table. A batch may need most of the
        call's fuel (its computation budget), so nothing may follow it.

        Rows are converted only if ``may_migrate_rows`` is true, which it is for timer events. A migration of an empty
        table finishes regardless, so that a new world accepts actions immediately.
        """
        progress, table = self._progress(), migration.table
        if table is None:
            if migration.function(state) is True:
                return False
            self._finish(migration)
            return True
        first_key = progress["next"].get(migration.name, "")
        batch = list(table.range(first_key, limit=migration.batch + 1 if may_migrate_rows else 1))
        if batch and not may_migrate_rows:
            return False
        for key, _ in batch[: migration.batch]:
            self._migrate_row(migration.function, state, table, key)
        if len(batch) > migration.batch:
            self._progress_table[PROGRESS_KEY] = progress
            progress["next"][migration.name] = batch[-1][0]
        else:
            self._finish(migration)
        return not batch

    def refusal(self, migration: Migration) -> str:
        """Return the reason for which actions are refused while a migration is pending."""
        next_key = self._progress()["next"].get(migration.name)
        position = "" if next_key is None else f" at row {next_key!r}"
        return f"the migration {migration.name} is in progress{position} and continues at each beat; try again later"

    def _migrate_row(self, function: Callable[..., Any], state: Any, table: Rows, key: str) -> None:
        row = table.get(key)
        if row is None:  # the migration of an earlier row has deleted it
            return
        self.current_row = f"{table!r}[{key!r}]"
        replacement = function(state, key, row)
        if replacement is not None:
            table[key] = replacement
        self.current_row = ""

    def _progress(self) -> dict[str, Any]:
        """Return the finished migrations under ``done``, and the next key of each unfinished one under ``next``."""
        return self._progress_table.get(PROGRESS_KEY) or {"done": [], "next": {}}

    def _finish(self, migration: Migration) -> None:
        progress = self._progress_table[PROGRESS_KEY] = self._progress()
        progress["done"].append(migration.name)
        progress["next"].pop(migration.name, None)
