"""The examples wolf-sheep and Boids run, verify in the kernel, and draw their pictures."""

import runpy
from pathlib import Path

import pytest

Image = pytest.importorskip("PIL.Image", reason="the pictures need matplotlib: pip install matplotlib")

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.parametrize("form", ["ByRule", "ByAction"])
def test_wolves_and_sheep_are_born_and_die_as_in_the_kernel(form, tmp_path):
    example = runpy.run_path(str(EXAMPLES / "wolf_sheep/run.py"))
    model = example[form](sheep=12, wolves=4, side=7, seed=1, fast=True)
    table = example["run"](model, 8)

    changes = [row for event in model.world.events("module.rows_changed") for row in event.data["rows"].values()]
    assert None in changes
    assert model.world.module_state("meadow" if form == "ByRule" else "pasture")["births"] > (
        16 if form == "ByRule" else 0
    )
    assert len({row["sheep"] for row in table}) > 1
    model.world.verify()

    example["plot"](table, tmp_path / "plot.webp")
    with Image.open(tmp_path / "plot.webp") as image:
        assert image.format == "WEBP"


def test_birds_align_as_in_the_kernel(tmp_path):
    example = runpy.run_path(str(EXAMPLES / "boids/run.py"))
    model = example["Boids"](birds=15, side=12, seed=1, fast=True, MATCH=0.5)
    frames = example["run"](model, 20)

    assert example["alignment"](frames[0]) < 0.6 < example["alignment"](frames[-1])
    assert all(0 <= x <= 12 and 0 <= y <= 12 for x, y, _, _ in frames[-1])
    model.world.verify()

    example["animate"](frames[:3], model.side, tmp_path / "boids.webp")
    with Image.open(tmp_path / "boids.webp") as image:
        assert image.n_frames == 3
