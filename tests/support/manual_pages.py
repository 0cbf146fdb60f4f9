"""Read the transport pages of the manual and run their code blocks."""

import re
from pathlib import Path
from typing import Any

from links.sql import SqlBroker, Table
from settlement import Policy
from tests.support.programs import ROOT, python
from tests.support.sql_links import attached


class Page:
    """A Markdown file in docs/, by its name without the suffix."""

    def __init__(self, name: str) -> None:
        self.text = (ROOT / "docs" / f"{name}.md").read_text()

    def blocks(self, language: str) -> list[str]:
        return re.findall(rf"```{language}\n(.*?)```", self.text, re.DOTALL)

    def load(self, only: int | None = None) -> dict[str, Any]:
        """Execute the Python blocks, or `only` one, in one namespace, as an import would, and return the namespace."""
        blocks = self.blocks("python")
        names: dict[str, Any] = {"__name__": __name__}
        for block in blocks if only is None else [blocks[only]]:
            exec(block, names)  # noqa: S102 -- our own page
        return names

    def run(self, folder: Path, *arguments: str, block: int = 0) -> str:
        """Run one Python block as a script and return its output. It must succeed without logging a warning."""
        result = python(folder, "-c", self.blocks("python")[block], *arguments)
        assert (result.returncode, result.stderr) == (0, ""), result.stderr
        return result.stdout


def statements(sql: str) -> list[str]:
    """Split SQL into statements, without comments and with normalized whitespace."""
    return [" ".join(each.split()) for each in re.sub(r"--.*", "", sql).split(";") if each.strip()]


async def attach_with_dead_letter(url: str, table: Table[Any]) -> None:
    """Attach and detach, which makes the library inspect the table and `dead_orders`."""
    queue = SqlBroker(url).queue(table)
    async with queue.broker.connect(), attached(queue, policy=Policy(max_attempts=3, dead_letter="dead_orders")):
        pass
