"""A sweep reuses a result only while its inputs are unchanged, and uses one version of each input."""

import gc
import importlib
import multiprocessing
import os
import py_compile
import shelve
import shutil
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path

import pandas as pd
import pytest
from typer.testing import CliRunner

from agentworld.experiments import batch_run
from agentworld.file_tracking import untracked
from agentworld.sweeps.memory import Memory
from agentworld.sweeps.recording import Recorder
from agentworld.sweeps.versions import Versions
from agentworld.world import World
from agentworld_cli.app import app

HEAD = """
import contextlib, functools, glob, os, runpy, sqlite3, subprocess, tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from agentworld.file_tracking import untracked
from agentworld.world import World

def read(path="n.txt"):
    return int(Path(path).read_text())

def rules():
    return World("lake.py", fast=True).module_state("lake")["n"]

def edit(path):
    with untracked():  # as an editor would
        Path(path).write_text(Path(path).read_text().replace("1", "2"))
"""
RULES = (
    "from agentworld import every_beat, start\nfrom fees import N\nstart({'n': N})\n@every_beat()\ndef rest(s): pass\n"
)
QUERY = """
def query():
    with contextlib.closing(sqlite3.connect("file:n.db?mode=ro", uri=True)) as database:
        return database.execute("pragma user_version").fetchone()[0]
"""


def forget_modules():
    for name in ("trial", "fees", "tactics", "labtools"):
        sys.modules.pop(name, None)
    importlib.invalidate_caches()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    project = tmp_path / "project"
    (project / "parts").mkdir(parents=True)
    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("lake.py").write_text(RULES)
    Path("tactics.py").write_text("from fees import N\ndef greedy(): return N\n")
    set_inputs(1)
    yield project
    forget_modules()


def set_inputs(n):
    """Give all inputs the value ``n``. The text files keep their size and their time."""
    for name, text in {"n.txt": f"{n}", "fees.py": f"N = {n}", f"parts/{n}.txt": ""}.items():
        Path(name).write_text(text)
        os.utime(name, (1, 1))
    pd.DataFrame({"n": [n]}).to_parquet("n.parquet")
    with closing(sqlite3.connect("n.db")) as database:
        database.execute(f"pragma user_version = {n}")


def define(expression, setup=""):
    model = f"def model(seed):\n    return {{'n': {expression}, 'stamp': os.urandom(8)}}\n"
    Path("trial.py").write_text(f"{HEAD}\n{setup}\n{model}")


def sweep(*, restart=True, **options):
    if restart:
        forget_modules()
    return batch_run(importlib.import_module("trial").model, {}, **{"iterations": 2, "results": "kept", **options})


def values(rows):
    return [row["n"] for row in rows]


@pytest.mark.parametrize(
    ("expression", "setup", "reason"),
    [
        ("read()", "", "n.txt"),
        ("N", "N = read()", "the value of trial.N"),
        ("C().n", "import dataclasses\n@dataclasses.dataclass\nclass C: n: int = read()", "the value of trial.C"),
        ("globals()['N']", "N = read()", "the value of trial.N"),
        ("getattr(tactics, 'greedy')()", "import tactics", "the module fees"),
        ("pydoc.locate('fees.N')", "import pydoc", "the module fees"),
        ("runpy.run_path('fees.py')['N']", "", "fees.py"),
        ("cached()", "cached = functools.cache(read)", "n.txt"),
        ("cached()", "cached = functools.cache(read); cached()", "the cache of read"),
        ("cached()", "cached = functools.lru_cache(2)(read); cached()", "the cache of read"),
        ("cached()", "cached = functools.cache(rules)", "lake.py or one of its imports"),
        ("C.get(0) or C.setdefault(0, rules())", "C = {}", "lake.py or one of its imports"),
        ("ThreadPoolExecutor(1).submit(read).result()", "", "n.txt"),
        ("query()", QUERY, "n.db"),
        ("int(numpy.loadtxt('n.txt'))", "import numpy", "n.txt"),
        ("pandas.read_parquet('n.parquet').n[0]", "import pandas", "n.parquet"),
        ("parquet.read_table('n.parquet')['n'][0].as_py()", "from pyarrow import parquet", "n.parquet"),
        ("len(os.listdir('parts'))", "", "parts/*"),
        ("len(glob.glob('parts/*.txt'))", "", "parts/*.txt"),
        ("len(list(Path('parts').rglob('*.txt')))", "", "parts/**/*.txt"),
        ("2 if Path('parts/2.txt').exists() else 1", "", "the existence of parts/2.txt"),
    ],
)
def test_results_are_reused_until_an_input_changes(expression, setup, reason, capsys):
    define(expression, setup)
    first = sweep()
    assert sweep() == first
    assert capsys.readouterr().err.endswith("kept: reused 2 of 2 runs\n")
    set_inputs(2)
    assert values(first + sweep()) == [1, 1, 2, 2]
    assert capsys.readouterr().err.endswith(f"{reason} has changed\n")


@pytest.mark.parametrize("expression", ["os.getenv('FEE')", "'FEE' in os.environ", "os.path.expandvars('$FEE')"])
def test_an_environment_variable_is_an_input_unless_it_is_a_credential(expression, monkeypatch, capsys):
    define(f"os.environ['LAB_API_KEY'] and {expression}")
    monkeypatch.delenv("FEE", raising=False)
    monkeypatch.setenv("LAB_API_KEY", "old")
    first = sweep()
    monkeypatch.setenv("FEE", "2")
    assert values(sweep()) != values(first)
    assert "repeating 2, because the environment variable FEE has changed" in capsys.readouterr().err
    monkeypatch.delenv("FEE")
    monkeypatch.setenv("LAB_API_KEY", "new")
    assert sweep() == first


def test_a_file_that_the_first_run_has_filled_with_defaults_is_its_input():
    define("(os.path.exists('n.txt') or Path('n.txt').write_text('1')) and read()")
    os.remove("n.txt")
    assert sweep() == sweep()
    set_inputs(2)
    assert values(sweep()) == [2, 2]


def test_a_cache_that_an_earlier_sweep_has_filled_stands_for_its_files_and_old_results_stay():
    define("cached()", "cached = functools.cache(read)")
    first, extended = sweep(), sweep(restart=False, iterations=3)
    assert extended[:2] == first
    set_inputs(2)
    assert values(sweep(restart=False, iterations=3)) == [2, 2, 2]
    set_inputs(1)
    assert sweep(iterations=3) == extended


def test_a_module_that_was_edited_after_its_import_counts_as_loaded():
    define("getattr(tactics, 'greedy')()", "import tactics")
    importlib.import_module("trial")
    set_inputs(2)
    assert values(sweep(restart=False) + sweep()) == [1, 1, 2, 2]


def test_a_result_of_outdated_bytecode_is_not_taken_for_that_of_the_source():
    define("runpy.run_module('fees')['N']")
    bytecode = py_compile.compile("fees.py", invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    set_inputs(2)
    assert values(sweep()) == [1, 1]
    os.remove(bytecode)
    assert values(sweep()) == [2, 2]


def test_a_package_counts_with_the_version_in_its_metadata(monkeypatch):
    define("gain()", "def gain():\n    import labtools\n    return labtools.N")
    for n in (1, 2):
        metadata = Path(f"{n}/site-packages/lab-{n}.dist-info").absolute()
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text(f"Name: lab\nVersion: {n}\n")
        (metadata / "RECORD").write_text("labtools.py,,\n")
        metadata.with_name("labtools.py").write_text(f"N = {n}")
        monkeypatch.syspath_prepend(metadata.parent)
        assert sweep() == sweep()
        assert values(sweep()) == [n, n]


def test_a_run_with_a_subprocess_is_repeated(capsys):
    define("subprocess.check_output(['cat', 'n.txt'])")
    assert sweep() != sweep()
    assert "repeating 2, because the input of the subprocess cat cannot be checked" in capsys.readouterr().err


NATIVE = """
import ctypes, pyarrow
def read_natively():
    library, buffer = ctypes.CDLL(None), ctypes.create_string_buffer(1)
    descriptor = library.open(b"n.txt", os.O_RDONLY)
    library.read(descriptor, buffer, 1)
    os.close(descriptor)
    return int(buffer.raw)
def read_mapped():
    with pyarrow.memory_map("n.txt") as file:
        return int(file.read())
"""


@pytest.mark.parametrize("has_threads", [False, True])
@pytest.mark.parametrize(
    ("expression", "package"),
    [("read_natively()", "ctypes"), ("functools.cache(read_natively)()", "ctypes"), ("read_mapped()", "pyarrow")],
)
def test_a_run_whose_native_code_may_read_files_is_reused_only_on_request(expression, package, has_threads, capsys):
    define(expression, NATIVE)
    with ThreadPoolExecutor(2) if has_threads else nullcontext() as executor:
        first = sweep(executor=executor)
    set_inputs(2)
    assert sweep(check=False) == first
    assert values(sweep()) == [2, 2]
    assert f"repeating 2, because the files that the native code of {package} may read" in capsys.readouterr().err


LITTER = """
import ctypes, gc, wasmtime, weakref
def collect_litter():
    gc.collect(0)
    return 1
def leave_litter():
    cycle = [wasmtime.Engine()]
    cycle.append(cycle)
    %s
"""


@pytest.mark.parametrize("more", ["", "weakref.finalize(cycle[0], ctypes.CDLL(None).getpid)"], ids=["del", "weakref"])
def test_native_objects_that_are_collected_during_a_run_do_not_count(more):
    define("collect_litter()", LITTER % more)
    gc.disable()
    try:
        importlib.import_module("trial").leave_litter()
        assert sweep() == sweep()
    finally:
        gc.enable()


def test_an_unknown_extension_counts_only_if_the_model_calls_it(monkeypatch):
    monkeypatch.setattr("agentworld.sweeps.native_calls._TRANSPARENT", set())
    define("1", "import numpy")
    assert sweep() == sweep()
    define("numpy.zeros(1).size", "import numpy")
    assert sweep() != sweep()


def test_a_paid_run_with_native_code_is_repeated_only_on_request():
    define("os.getenv('LAB_API_KEY') or read_natively()", NATIVE)
    first = sweep()
    with pytest.raises(RuntimeError, match=r"may be outdated, because .* ctypes .* pass check=True"):
        sweep()
    assert sweep(check=False) == first != sweep(check=True)


def test_an_attached_database_is_an_input():
    setup = """
def query():
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("attach 'n.db' as other")
        return database.execute("pragma other.user_version").fetchone()[0]
"""
    define("query()", setup)
    assert sweep() == sweep()
    set_inputs(2)
    assert values(sweep(check=False)) == [2, 2]


def test_outputs_are_not_inputs():
    export = """
from pyarrow import parquet, table
def export(seed):
    Path("out").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir="out") as scratch, open("out/log", "a") as log:
        Path(scratch, "n").write_text(str(seed))
        os.replace(Path(scratch, *os.listdir(scratch)), "out/n")
        log.write("done")
    parquet.write_table(table({"n": [seed]}), "out/n.parquet")
    return read("out/n")
"""
    define("export(seed)", export)
    first = sweep(iterations=3)
    shutil.rmtree("out")
    assert sweep(iterations=3) == first


@pytest.mark.parametrize("transfer", [shutil.move, shutil.copytree])
def test_a_project_keeps_its_results_in_another_place(project, monkeypatch, transfer):
    define("read(DATA)", "DATA = Path(__file__).with_name('n.txt')")
    first = sweep()
    monkeypatch.chdir(transfer(project, project.with_name("other")))
    monkeypatch.syspath_prepend(Path.cwd())
    assert sweep() == first
    set_inputs(2)
    assert values(sweep()) == [2, 2]


def test_an_archive_is_an_input():
    define("World.from_source('w.tar').module_state('lake')['n']")
    for n in (1, 2):
        set_inputs(n)
        world = World("lake.py")
        world.step(ms=1_000)
        world.export(f"{n}.tar")
        os.replace(f"{n}.tar", "w.tar")
        rows = sweep(iterations=1)
        assert (values(rows), sweep(iterations=1)) == ([n], rows)


def create_data_directory(path, agents):
    world = World()
    for number in range(agents):
        world.agent(f"a{number}")
    world.export(f"{agents}.tar")
    assert CliRunner().invoke(app, ["import", f"{agents}.tar", "--node-data", path]).exit_code == 0


def test_every_node_in_the_directory_of_a_world_is_an_input():
    define("World.from_source('w').value('agent/a1') is not None")
    for agents in (1, 20):
        create_data_directory(f"w/nodes/n{agents}/data", agents)
        rows = sweep(iterations=1)
        assert (values(rows), sweep(iterations=1)) == ([agents > 1], rows)


def test_a_data_directory_that_changes_during_a_sweep_stops_it():
    create_data_directory("w", 1)
    define("World.from_source('w') and seed and os.utime('w/world.sqlite', (seed, seed))")
    with pytest.raises(RuntimeError, match="has stopped, because w has changed"):
        sweep()


def test_the_directory_of_a_study_is_no_input():
    Path("dice.py").write_text("from agentworld import on\n@on('dice.roll')\ndef roll(state, action): pass\n")
    setup = "from agentworld.studies import Study\nfrom tests.model_api import completion\n"
    setup += """async def answer(request): return completion('{"call": {"tool": "dice_roll", "arguments": {}}}')"""
    define("Study('dice.py', ['ada'], tools=['dice_roll'], rounds=1).run(f'out/{seed}', answer).world.height", setup)
    assert sweep() == sweep()


@pytest.mark.quick
def test_many_files_are_forgotten_only_if_no_cache_can_hold_them(monkeypatch):
    monkeypatch.setattr("agentworld.sweeps.recording._MAX_INHERITED", 0)
    for setup, expected in (("load = read", 0), ("load = functools.cache(read)", 1)):
        set_inputs(1)
        define("seed or load()", setup)
        first = sweep()
        set_inputs(2)
        assert (sweep()[1] != first[1]) == expected


@pytest.mark.parametrize("results", ["kept", None])
@pytest.mark.parametrize("has_threads", [False, True])
def test_rules_that_are_edited_during_a_sweep_take_effect_in_the_next(results, has_threads):
    define("(rules(), edit('fees.py'))[0]")
    with ThreadPoolExecutor(1) if has_threads else nullcontext() as executor:
        assert [values(sweep(results=results, executor=executor)) for _ in range(2)] == [[1, 1], [2, 2]]


def test_a_subprocess_can_write_the_file_that_its_run_reads():
    define("os.system(f'echo {seed} > n.txt') or read()")
    assert values(sweep(iterations=3)) == [0, 1, 2]


def test_a_model_can_generate_its_rules():
    define("Path('fees.py').write_text(f'N = {seed}') and rules()")
    assert values(sweep(iterations=3)) == [0, 1, 2]


@pytest.mark.parametrize("results", ["kept", None])
@pytest.mark.parametrize("expression", ["(seed and edit('n.txt')) or read()", "(read(), seed and edit('n.txt'))[0]"])
def test_a_sweep_stops_if_a_data_file_is_edited(expression, results):
    define(expression)
    with pytest.raises(RuntimeError, match=r"has stopped, because n\.txt has changed") as error:
        sweep(iterations=3, results=results)
    assert values(error.value.finished_rows) == [1]


def test_a_sweep_stops_if_another_program_changes_its_database():
    def model(seed, writer):
        with writer(), closing(sqlite3.connect("n.db")) as database:
            database.execute(f"create table t{os.urandom(4).hex()}(n)" if seed else "select 1")
        with closing(sqlite3.connect("n.db")) as database:
            return {"n": len(database.execute("select * from sqlite_master").fetchall())}

    with pytest.raises(RuntimeError, match=r"has stopped, because n\.db has changed") as error:
        batch_run(model, {"writer": untracked}, iterations=3)
    assert values(error.value.finished_rows) == [0]
    with pytest.warns(UserWarning, match=r"n\.db was not the same"):
        assert values(batch_run(model, {"writer": nullcontext}, iterations=3)) == [1, 2, 3]


@pytest.mark.filterwarnings("ignore:.*was not the same for all runs")
def test_runs_can_overwrite_a_file_through_native_code():
    define("csv.write_csv(table({'n': [seed]}), 'n.txt')", "from pyarrow import csv, table")
    assert len(sweep(iterations=3)) == 3


@pytest.mark.quick
@pytest.mark.filterwarnings("ignore:.*was not the same for all runs")
def test_runs_can_share_a_shelf():
    def model(seed):
        with shelve.open("shelf") as shelf:
            shelf[str(seed)] = seed
            return {"n": len(shelf)}

    assert values(batch_run(model, {}, iterations=3)) == [1, 2, 3]


@pytest.mark.quick
def test_a_write_of_a_run_that_is_still_in_progress_does_not_stop_the_sweep(monkeypatch):
    was_read, was_written, was_checked = (threading.Event() for _ in range(3))
    admit = Versions.admit

    def admit_and_signal(self, usage):
        try:
            return admit(self, usage)
        finally:
            was_checked.set()

    def model(seed):
        if seed == 0:
            Path("n.txt").read_text()
            was_read.set()
            return {"n": was_written.wait(60)}
        assert was_read.wait(60)
        Path("n.txt").write_text("2")
        was_written.set()
        return {"n": was_checked.wait(60)}

    def create_recorder(sweep, model, directory):  # as in separate processes
        return Recorder(sweep, Memory(model), directory=directory)

    monkeypatch.setattr(Versions, "admit", admit_and_signal)
    monkeypatch.setattr("agentworld.sweeps.runs.find_recorder", create_recorder)
    with ThreadPoolExecutor(2) as executor:
        assert values(batch_run(model, {}, iterations=2, executor=executor)) == [True, True]


def test_a_sweep_stops_if_another_program_changes_a_list_of_files():
    def model(seed, writer):
        with writer():
            Path(f"parts/new-{os.urandom(4).hex()}").touch()
        return {"n": len(os.listdir("parts"))}

    with pytest.raises(RuntimeError, match=r"has stopped, because the list of files parts/\* .* check=False"):
        batch_run(model, {"writer": untracked}, iterations=2)
    for writer, check in ((untracked, False), (nullcontext, None)):
        with pytest.warns(UserWarning, match=r"the list of files parts/\* was not the same for all runs"):
            batch_run(model, {"writer": writer}, iterations=2, check=check)


def create_pool(**options):
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), **options)


def test_a_worker_that_starts_later_gets_the_first_version_of_the_rules():
    define("(rules(), edit('fees.py'))[0]")
    with create_pool(max_tasks_per_child=1) as pool:
        assert values(sweep(executor=pool)) == [1, 1]


@pytest.mark.long
@pytest.mark.parametrize(
    ("setup", "file", "message"),
    [("from fees import N", "fees.py", "another version of the module fees"), ("N = read()", "n.txt", "trial.N")],
)
@pytest.mark.parametrize("results", ["kept", None])
def test_a_sweep_stops_if_a_later_worker_imports_something_else(setup, file, message, results):
    define(f"edit({file!r}) or N", setup)
    with create_pool(max_tasks_per_child=1) as pool, pytest.raises(RuntimeError, match=message) as error:
        sweep(executor=pool, results=results)
    assert values(error.value.finished_rows) == [1]


@pytest.mark.long
def test_a_variable_that_differs_in_every_process_does_not_stop_a_sweep():
    define("START and 1", "import time; START = time.time()")
    with create_pool(max_tasks_per_child=1) as pool, pytest.warns(UserWarning, match=r"trial\.START"):
        assert values(sweep(executor=pool)) == [1, 1]


@pytest.mark.long
def test_a_sweep_stops_if_a_later_worker_imports_an_edited_script():
    define("edit('trial.py') or 1")
    main = """
if __name__ == "__main__":
    from concurrent.futures import ProcessPoolExecutor
    from agentworld.experiments import batch_run
    batch_run(model, {}, iterations=2, executor=ProcessPoolExecutor(1, max_tasks_per_child=1))
"""
    Path("trial.py").write_text(Path("trial.py").read_text() + main)
    done = subprocess.run([sys.executable, "trial.py"], capture_output=True, text=True, timeout=300, check=False)
    assert "has stopped, because the model's script has changed" in done.stderr


@pytest.mark.long
def test_the_cache_of_machine_code_is_no_input(tmp_path, monkeypatch):
    define("World('lake.py').step(ms=1_000) and 0")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with create_pool() as pool:
        first = sweep(executor=pool, iterations=1)
    shutil.rmtree(tmp_path / "cache")
    assert sweep(iterations=1) == first


def test_a_worker_does_not_answer_from_the_outdated_cache_of_an_earlier_sweep():
    define("cached()", "cached = functools.cache(read)")
    with create_pool() as pool:
        sweep(executor=pool, results=None)
        assert sweep(executor=pool) == sweep()
        set_inputs(2)
        with pytest.raises(RuntimeError, match=r"another version of n\.txt; restart the workers"):
            sweep(executor=pool)
    assert values(sweep()) == [2, 2]
