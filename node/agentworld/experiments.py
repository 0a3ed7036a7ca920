"""Many runs of an experiment, each with other parameters and another seed."""

from __future__ import annotations

import functools
import itertools
import multiprocessing
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from typing import Any

from agentworld.failures import collect_warnings, warn
from agentworld_client.util.columns import RowParts, merge_columns

__all__ = ["Model", "batch_run"]

Model = Callable[..., Mapping[str, Any] | Iterable[Mapping[str, Any]]]
"""Makes one run with a ``seed`` and its parameters, and returns a row of results, or several."""
_Result = tuple[list[dict[str, Any]], list[Warning]]
_BROKEN = """a process has ended before its run. Each one imports the model, so
- in a notebook, write the model into a file, such as model.py, and import it from there;
- in a script, call batch_run below the line: if __name__ == "__main__":
- if it is so already, the machine may lack memory: use fewer processes."""


def batch_run(
    model: Model,
    parameters: Mapping[str, Any],
    *,
    iterations: int = 1,
    number_processes: int = 1,
    executor: Executor | None = None,
) -> list[dict[str, Any]]:
    """Returns the results of all runs as rows for ``pandas.DataFrame``, each with its seed and parameters.

    A parameter that is a list, tuple, set or range has each of its values in turn. All combinations are run, each with
    the seeds from 0 to ``iterations`` - 1. If a result has the name of a parameter, or ``seed``, but a different value,
    the hidden column is added with the prefix ``run_``. A parameter named ``seed`` replaces those seeds, so that
    ``iterations`` repeats each run with the same one. The warnings of worlds, such as RuleFailedWarning, are issued in
    the calling process, each with the first run that had it.

    Several processes import the model. So it must be a function of a file, which a notebook is not, and a script calls
    this below ``if __name__ == "__main__":``. Otherwise BrokenProcessPool says so.

    An ``executor`` makes the runs instead, such as that of a cluster, and stays open. The rows are the same, in the
    same order. The error of the first run that fails is raised, with a note that says which it was.
    """
    if executor is not None and number_processes != 1:
        raise ValueError("an executor has its own number of processes: leave number_processes out")
    if "seed" in parameters and iterations > 1:
        message = f"the parameter seed is set, so all {iterations} iterations use the same seed; remove one of the two"
        warn(UserWarning(message), {})
    choices = [
        list(value) if isinstance(value, list | tuple | set | range) else [value] for value in parameters.values()
    ]
    runs = [
        {"seed": seed, **dict(zip(parameters, chosen, strict=True))}
        for chosen in itertools.product(*choices)
        for seed in range(iterations)
    ]
    if executor is not None:
        return _spread(executor, model, runs)
    if number_processes == 1:
        return _combine(runs, (_run(model, run) for run in runs))
    # A fresh interpreter each, because this one may have threads.
    with ProcessPoolExecutor(number_processes, multiprocessing.get_context("spawn")) as pool:
        try:
            return _spread(pool, model, runs)
        except BrokenProcessPool as error:
            raise BrokenProcessPool(_BROKEN) from error


def _spread(executor: Executor, model: Model, runs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    # As one function without arguments: Dask would take lists and tuples among them for something to compute.
    waiting = [executor.submit(functools.partial(_run, model, run)) for run in runs]
    try:
        return _combine(runs, (future.result() for future in waiting))
    finally:
        for future in waiting:
            future.cancel()


def _run(model: Model, run: dict[str, Any]) -> _Result:
    """Run the model once. Warnings are returned, because nobody reads the standard error of a worker."""
    with collect_warnings() as warnings:
        try:
            result = model(**run)
            return [{**row} for row in ([result] if isinstance(result, Mapping) else result)], warnings
        except Exception as error:
            error.add_note(f"in the run with {run}")
            if warnings:  # a failed rule is the likely cause, for example of a missing key in the state
                error.add_note(f"earlier in this run, {warnings[0]}")
            raise


def _combine(runs: list[dict[str, Any]], results: Iterable[_Result]) -> list[dict[str, Any]]:
    """Return the rows of all runs, and issue each distinct warning once, with the first run that had it."""
    parts: list[RowParts] = []
    seen: set[str] = set()
    for run, (rows, warnings) in zip(runs, results, strict=True):
        parts += [(run, row) for row in rows]
        for warning in warnings:
            if str(warning) not in seen:
                seen.add(str(warning))
                warning.args = (f"first in the run with {run}: {warning}",)
                warn(warning, {})
    return merge_columns(parts, prefix="run_")
