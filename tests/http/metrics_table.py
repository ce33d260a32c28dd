"""The table of metrics in docs/status.md: `python -m tests.http.metrics_table` writes it from the code."""

import re
import tempfile
from pathlib import Path

from octopii import BlockingNode, Config
from octopii.http.job_reader import JobReport
from octopii.http.metrics import metric_families
from octopii.machines import KvStateMachine

PAGE = Path(__file__).resolve().parents[2] / "docs" / "status.md"
TABLE = re.compile(r"(?<=\n)\| metric \|.*?\n(?=\n)", re.DOTALL)


def table() -> str:
    """Return the table, as a node with one member writes its metrics."""
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryDirectory() as archive:
        config = Config(bind_addr="127.0.0.1:0", data_dir=f"{directory}/node", is_initial_leader=True)
        config = config.replace(disk_low_water_bytes=0, archive=archive)
        with BlockingNode(config, KvStateMachine()) as node:
            node.read_index()
            families = list(metric_families(node.status, JobReport()))
    rows = ["| metric | type | meaning |", "|---|---|---|"]
    for family in families:
        name = family.name + ("_total" if family.type == "counter" else "")
        labels = sorted({label for sample in family.samples for label in sample.labels} - {"le"})
        labels = labels or list(getattr(family, "_labelnames", ()))
        shown = f"{name}{{{', '.join(labels)}}}" if labels else name
        rows.append(f"| `{shown}` | {family.type} | {family.documentation} |")
    return "\n".join([*rows, ""])


if __name__ == "__main__":
    text, wanted = PAGE.read_text(encoding="utf-8"), table()
    PAGE.write_text(TABLE.sub(lambda _: wanted, text), encoding="utf-8")
