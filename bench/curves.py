"""Draws the plots of the manual."""

import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

IMAGES = Path(__file__).resolve().parent.parent / "docs" / "images"


def draw(results: Mapping[str, Mapping[int, list[dict[str, Any]]]], name: str) -> Path:
    """Write an SVG file with the medians of all rounds; returns its path."""
    from matplotlib import pyplot, rcParams  # heavy, and only a full run needs it

    rcParams["svg.hashsalt"] = name  # the same figures give the same file
    figure, (rates, latencies) = pyplot.subplots(1, 2, figsize=(10, 4), layout="constrained")
    for contestant, by_number in results.items():
        numbers = list(by_number)
        for axes, key, scale in ((rates, "rate", 1.0), (latencies, "p50", 1e3)):
            medians = [statistics.median(result[key] for result in by_number[number]) * scale for number in numbers]
            axes.plot(numbers, medians, marker="o", markersize=4, label=contestant)
    for axes, title in ((rates, "calls per second"), (latencies, "median latency, ms")):
        axes.set(title=title, xlabel="calls in flight", xscale="log", yscale="log")
        axes.set_xticks(numbers, [f"{number:,}" for number in numbers])
        axes.minorticks_off()
        axes.grid(alpha=0.3)
    rates.legend(fontsize=8)
    path = IMAGES / name
    figure.savefig(path, metadata={"Date": None})
    pyplot.close(figure)
    return path


class Point(NamedTuple):
    """Calls per second that were begun, and that were answered in time."""

    offered: float
    goodput: float


def draw_goodput(plots: Mapping[str, Mapping[str, list[Point]]], name: str) -> None:
    """Write an SVG file with a plot for each title, and a line for each contestant."""
    from matplotlib import pyplot, rcParams

    rcParams["svg.hashsalt"] = name
    figure, row = pyplot.subplots(1, len(plots), figsize=(10, 4), layout="constrained")
    for axes, (title, lines) in zip(row, plots.items(), strict=True):
        for contestant, points in lines.items():
            axes.plot(*zip(*points, strict=True), marker="o", markersize=4, label=contestant)
        axes.set(title=title, xlabel="offered calls per second", ylabel="answered in time, per second")
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
        axes.legend(fontsize=8)
    figure.savefig(IMAGES / name, metadata={"Date": None})
    pyplot.close(figure)
