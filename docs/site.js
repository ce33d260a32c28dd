// Label the cells of tables with three or more columns, which site.css shows as blocks on a phone.
addEventListener("DOMContentLoaded", () => {
  for (const table of document.querySelectorAll("article table.docutils")) {
    const labels = [...table.querySelectorAll("thead th")].map((heading) => heading.textContent.trim());
    if (labels.length < 3) continue;
    table.classList.add("stacked");
    for (const cell of table.querySelectorAll("td")) {
      if (labels[cell.cellIndex]) cell.dataset.label = labels[cell.cellIndex];
      cell.classList.toggle("empty", !cell.textContent.trim());
    }
  }
});
