"""Generate the tables of docs/reliability.md from the recorded results."""

import re
from collections import defaultdict

from tests.chaos import results
from tests.chaos.configurations import of_server
from tests.chaos.faults import FAULTS
from tests.support.programs import ROOT

PAGE = ROOT / "docs" / "reliability.md"
TITLES = {
    "postgres": "PostgreSQL",
    "mysql": "MySQL",
    "mariadb": "MariaDB",
    "sqlite": "SQLite",
    "rabbitmq": "RabbitMQ",
    "artemis": "ActiveMQ Artemis",
    "pubsub": "Pub/Sub, embedded service (not independent)",
    "pubsub-emulator": "Pub/Sub, Google's emulator",
}

_BLOCK = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end generated -->)", re.DOTALL)
_FIGURES = ("Messages", "Lost", "Duplicates", "Healthy dead-lettered", "Seconds to recover")
_EXERCISED = {
    "uncounted": "Uncounted delays",
    "uncounted_on_last_attempt": "Of those, on the last attempt",
    "in_failed_batches": "Deliveries in failed batches",
    "bad_dead_lettered": "Bad messages dead-lettered",
    "calls_in_outage": "Calls to a service that was down",
    "skipped": "Duplicates that an inbox skipped",
}


def render(page, rows):
    """Return the page with its generated blocks replaced."""
    servers = "\n\n".join(_server(name, _where(rows, server=name)) for name in TITLES)
    blocks = {"faults": servers, "exercised": _exercised(rows), "soak": _soak(rows), "misses": _misses(rows)}
    return _BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n{match[3]}", page)


def summary(rows):
    """Return the tables of one run for the terminal, and an example of each miss."""
    table = _soak(rows) if _where(rows, fault="soak") else _faults(rows, [f for f in FAULTS if _where(rows, fault=f)])
    misses = [
        f"MISS {row['fault']}, {_subject(row)}: {miss['reason']} {miss['example']}"
        for row in rows
        for miss in row.get("misses", ())
    ]
    return "\n".join(["", table, "", _exercised(rows), "", *(misses or ["No check missed."])])


def _where(rows, **fields):
    return [row for row in rows if all(row.get(name) == value for name, value in fields.items())]


def _subject(row):
    return row.get("configuration") or f"process {row['process']}"


def _table(headings, lines, text_columns):
    rule = ["---" if name in text_columns else "--:" for name in headings]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in [headings, rule, *lines])


def _distinct(rows, field):
    return ", ".join(sorted({str(row[field]) for row in rows}))


def _server(name, rows):
    rows = [row for row in rows if row["fault"] != "soak"]
    if not rows:
        return f"### {TITLES[name]}\n\nNo results are recorded."
    version = f"Version {_distinct(rows, 'version')}; commit" if rows[0]["version"] else "Commit"
    origin = f"{version} {_distinct(rows, 'commit')}; seed {_distinct(rows, 'seed')}; {_distinct(rows, 'date')}; "
    origin += f"load per core {_distinct(rows, 'load')}."
    names = ", ".join(f"`{each}`" for each in of_server(name) if _where(rows, configuration=each))
    faults = [fault for fault in FAULTS if name in FAULTS[fault].servers]
    return f"### {TITLES[name]}\n\n{origin}\nConfigurations: {names}.\n\n{_faults(rows, faults)}"


def _figures(cells):
    def total(field):
        return sum(cell[field] for cell in cells)

    lost = f"{total('lost')} ({total('lost_as_documented')} †)" if total("lost_as_documented") else total("lost")
    seconds = [cell["seconds_to_recover"] for cell in cells]
    recovery = "did not" if None in seconds else f"{max(seconds):.1f}"
    return [f"{total('messages'):,}", lost, total("duplicates"), total("healthy_dead_lettered"), recovery]


def _faults(rows, faults):
    lines = []
    for fault in faults:
        cells = _where(rows, fault=fault) or [{"skipped": "not run", "reason": "No result is recorded."}]
        if "skipped" in cells[0]:
            lines.append([f"`{fault}`", *[""] * 6, f"{cells[0]['skipped'].capitalize()}. {cells[0]['reason']}"])
            continue
        shown, missed = sum(e["seconds_to_show"] is not None for e in cells), sum(bool(e["misses"]) for e in cells)
        verdict = f"**{missed} of {len(cells)} miss**" if missed else f"{len(cells)} of {len(cells)} pass"
        lines.append([f"`{fault}`", *_figures(cells), shown, verdict])
    return _table(["Fault", *_FIGURES, "Shown by health", "Configurations"], lines, ("Fault", "Configurations"))


def _exercised(rows):
    lines = []
    for server, title in TITLES.items():
        counts = [
            row["exercised"] for row in _where(rows, server=server) if "exercised" in row and row["fault"] != "soak"
        ]
        if counts:
            lines.append([title, *(f"{sum(each.get(name, 0) for each in counts):,}" for name in _EXERCISED)])
    return _table(["Server", *_EXERCISED.values()], lines, ("Server",)) if lines else "No counts are recorded."


def _soak(rows):
    lines = []
    for server, title in TITLES.items():
        soaked = _where(rows, server=server, fault="soak")
        processes, cells = [e for e in soaked if "process" in e], [e for e in soaked if "configuration" in e]
        if not processes:
            continue
        changes = []
        for name in ("descriptors", "threads", "tasks", "megabytes"):
            early, late = max((each[name] for each in processes), key=lambda pair: (pair[1] - pair[0], pair[1]))
            changes.append(f"{early} → {late}")
        verdict = "**misses**" if any(each["misses"] for each in soaked) else "passes"
        commit = _distinct(soaked, "commit")
        lines.append([title, commit, processes[0]["seconds"], *_figures(cells)[:2], *changes, verdict])
    headings = ["Server", "Commit", "Seconds", *_FIGURES[:2], "Descriptors", "Threads", "Tasks", "Memory, MB", "Result"]
    return _table(headings, lines, ("Server", "Commit", "Result")) if lines else "No soak is recorded."


def _misses(rows):
    subjects = defaultdict(list)
    for server in TITLES:
        for fault in (*FAULTS, "soak"):
            for row in _where(rows, server=server, fault=fault):
                for miss in row.get("misses", ()):
                    subjects[TITLES[server], f"`{fault}`", miss["reason"]].append(f"`{_subject(row)}`")
    headings = ["Server", "Fault", "Configurations", "Reason"]
    lines = [[server, fault, ", ".join(names), reason] for (server, fault, reason), names in subjects.items()]
    return _table(headings, lines, headings) if lines else "No recorded cell misses."


if __name__ == "__main__":
    PAGE.write_text(render(PAGE.read_text(encoding="utf-8"), results.load()), encoding="utf-8")
