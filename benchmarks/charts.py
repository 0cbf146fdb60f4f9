"""Draw the charts of docs/performance.md and update its tables. Run it through benchmarks/report."""

from __future__ import annotations

import matplotlib as mpl
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullLocator

from benchmarks.page import CHART_FOLDER, CHARTS, PAGE, RESULTS, fingerprint, render, sections
from benchmarks.result import Result, load

STYLE = {"font.size": 9, "svg.hashsalt": "trio-settlement"}
"""The fixed salt makes the SVG reproducible."""


def draw(title: str, results: list[Result]) -> Figure:
    """Draw each case's ratio as a bar from 1, and its range over the rounds as a line."""
    figure = Figure(figsize=(8, 1.1 + 0.26 * len(results)), layout="constrained")
    axes = figure.subplots()
    rows = range(len(results))
    lows, highs = ([extreme(each.rounds["ratio"]) for each in results] for extreme in (min, max))
    colors = ["#4c92c3" if each.ratio >= 1 else "#e8883a" for each in results]
    axes.barh(rows, [each.ratio - 1 for each in results], left=1, height=0.65, color=colors)
    axes.hlines(rows, lows, highs, color="#222222", linewidth=1)
    axes.axvline(1, color="#222222", linewidth=0.8)
    axes.set(xscale="log", xlim=(min(*lows, 0.5) / 1.2, max(*highs, 2) * 1.2), ylim=(len(results) - 0.4, -0.6))
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set_xlabel("Ratio (log scale). Above 1, trio-settlement does better.\nLines show the range over the rounds.")
    axes.set_title(title, fontweight="bold")
    axes.set_yticks(rows, [each.case for each in results])
    peers = axes.secondary_yaxis("right")
    peers.set_yticks(rows, [f"vs. {each.peer_name}" for each in results], color="#555555")
    for each in (axes, peers):
        each.tick_params(length=0)
        each.spines[:].set_visible(False)
    axes.grid(color="#e6e6e6")
    axes.set_axisbelow(True)
    return figure


def main() -> None:
    results = load(RESULTS)
    CHART_FOLDER.mkdir(exist_ok=True)
    mpl.rcParams.update(STYLE)
    for name, rows in sections(results).items():
        if rows and name in CHARTS:
            metadata = {"Date": None, "Identifier": fingerprint(rows)}
            draw(CHARTS[name], rows).savefig(CHART_FOLDER / f"{name}.svg", metadata=metadata)
    PAGE.write_text(render(PAGE.read_text(encoding="utf-8"), results), encoding="utf-8")


if __name__ == "__main__":
    main()
