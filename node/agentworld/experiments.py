"""Tools for experiments: parameter sweeps, per-step tables for pandas, and a progress bar."""

from __future__ import annotations

import copy
import functools
import itertools
import multiprocessing
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView
from concurrent.futures import Executor, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from typing import Any

from agentworld.collecting import DataCollector
from agentworld.failures import collect_warnings, warn
from agentworld.progress import progress_bar
from agentworld_client.util.columns import RowParts, merge_columns

__all__ = ["DataCollector", "Model", "batch_run", "progress_bar"]

Model = Callable[..., Mapping[str, Any] | Iterable[Mapping[str, Any]]]
"""A function that performs one run. It takes ``seed`` and the parameters, and returns one or more rows of results."""
_Result = tuple[list[dict[str, Any]], list[Warning]]
_BROKEN_POOL_MESSAGE = """a worker process exited before it finished its run. Each worker imports the model, so:
- in a notebook, move the model to a file, such as model.py, and import it from there;
- in a script, call batch_run inside the block: if __name__ == "__main__":
- otherwise, the machine may be out of memory: use fewer processes."""


def batch_run(
    model: Model,
    parameters: Mapping[str, Any],
    *,
    iterations: int = 1,
    number_processes: int = 1,
    executor: Executor | None = None,
    progress: bool = False,
) -> list[dict[str, Any]]:
    """Run a model for every combination of parameters, and return the results as rows for ``pandas.DataFrame``.

    ``model`` is called with ``seed`` and the parameters as keyword arguments, and returns a dict or several dicts. For
    example::

        rows = batch_run(season, {"fish": [10, 20, 40]}, iterations=5, number_processes=4)

    - ``parameters``: a list, tuple, set or range is swept, and any other value is passed to every run. To sweep
      a NumPy array, pass ``array.tolist()``. Each run gets its own copy of a value. ValueError is raised for an empty
      list, for an iterator such as a generator, and for a value that cannot be copied.
    - ``iterations``: each combination runs with the seeds 0 to ``iterations - 1``. A parameter named ``seed`` replaces
      these seeds, so each iteration then repeats the same run.
    - ``number_processes``: the number of worker processes. Each one imports the model, so define it in a file and not
      in a notebook, and call ``batch_run`` under ``if __name__ == "__main__":``. Otherwise BrokenProcessPool is raised.
    - ``executor``: an executor to use instead, such as that of a cluster. It is not shut down. The rows and their order
      are the same.
    - ``progress``: show a progress bar with the number of finished runs. See ``progress_bar``.

    Each row includes its run's seed and parameters. If a result has the same name as one of these but a different
    value, the hidden column is added with the prefix ``run_``.

    Warnings of worlds, such as RuleFailedWarning, are issued in the calling process, each with the first run that had
    it. The error of the first failed run is raised with a note that identifies the run.
    """
    if executor is not None and number_processes != 1:
        raise ValueError("number_processes cannot be combined with an executor, which has its own number of workers")
    if iterations < 1:
        raise ValueError(f"iterations is {iterations}, so nothing would run; pass 1 or more")
    if "seed" in parameters and iterations > 1:
        message = f"the parameter seed is set, so all {iterations} iterations use the same seed; remove one of the two"
        warn(UserWarning(message), {})
    choices = [_list_choices(name, value) for name, value in parameters.items()]
    runs = [
        {"seed": seed, **dict(zip(parameters, chosen, strict=True))}
        for chosen in itertools.product(*choices)
        for seed in range(iterations)
    ]
    if executor is not None:
        return _run_on_executor(executor, model, runs, progress=progress)
    if number_processes == 1:
        return _combine(runs, (_run(model, run) for run in runs), progress=progress)
    # Spawn fresh interpreters, because forking is unsafe if this process has threads.
    with ProcessPoolExecutor(number_processes, multiprocessing.get_context("spawn")) as pool:
        try:
            return _run_on_executor(pool, model, runs, progress=progress)
        except BrokenProcessPool as error:
            raise BrokenProcessPool(_BROKEN_POOL_MESSAGE) from error


def _list_choices(name: str, value: Any) -> list[Any]:
    """Return the values that a parameter takes in the sweep. Raises ValueError if it has none, or is ambiguous."""
    if isinstance(value, Iterator | MappingView):
        message = f"the parameter {name} is of type {type(value).__name__}; to sweep its items, wrap it in list(...)"
        raise ValueError(message)  # noqa: TRY004 - like the other unusable values
    choices = list(value) if isinstance(value, list | tuple | set | range) else [value]
    if not choices:
        raise ValueError(f"the parameter {name} has no values to sweep; to pass an empty list to each run, write [[]]")
    if isinstance(value, set):  # its own order differs between processes
        try:
            choices = sorted(sorted(choices, key=repr))
        except TypeError:
            choices.sort(key=repr)
    try:
        copy.deepcopy(choices)
    except (TypeError, RuntimeError, copy.Error) as error:
        remedy = "to share it between the runs, bind it to the model with functools.partial"
        raise ValueError(f"the parameter {name} cannot be copied for each run ({error}); {remedy}") from error
    return choices


def _run_on_executor(
    executor: Executor, model: Model, runs: list[dict[str, Any]], *, progress: bool
) -> list[dict[str, Any]]:
    """Submit all runs to an executor and return their rows. Pending runs are canceled if one fails."""
    # Bind the arguments with partial, because Dask would interpret lists and tuples among them as tasks.
    futures = [executor.submit(functools.partial(_run_task, uuid.uuid4().hex, model, run)) for run in runs]
    try:
        return _combine(runs, (future.result() for future in futures), progress=progress)
    finally:
        for future in futures:
            future.cancel()


def _run_task(_token: str, model: Model, run: dict[str, Any]) -> _Result:
    """Run the model on an executor.

    The token makes each task unique. Dask reuses the result of an earlier task with equal arguments, although the rule
    files may have changed since.
    """
    return _run(model, run)


def _run(model: Model, run: dict[str, Any]) -> _Result:
    """Run the model once, and return its rows and warnings. A warning printed in a worker could go unnoticed."""
    with collect_warnings() as warnings:
        try:
            result = model(**copy.deepcopy(run))
            return [{**row} for row in ([result] if isinstance(result, Mapping) else result)], warnings
        except Exception as error:
            error.add_note(f"in the run with {run}")
            if warnings:  # a failed rule is the likely cause, for example of a missing key in the state
                error.add_note(f"earlier in this run, {warnings[0]}")
            raise


def _combine(runs: list[dict[str, Any]], results: Iterable[_Result], *, progress: bool) -> list[dict[str, Any]]:
    """Return the rows of all runs, and issue each distinct warning once, with the first run that had it."""
    if progress:
        results = progress_bar(results, "runs", total=len(runs))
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
