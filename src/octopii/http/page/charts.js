// The three charts of the overview, drawn from `samples`.

const SPAN_SECONDS = 60, WINDOW = 10, SVG = "http://www.w3.org/2000/svg";

// Whether two samples can be subtracted. Counters begin again at a restart, and a proxy may choose another node.
// A node that is catching up counts thousands of commands at once, which is no rate.
function continues(from, to) {
  if (from.members[from.id]?.readiness === "catching_up") return false;
  const counters = ({statistics}) => [statistics.applied_commands, ...Object.values(statistics.seconds).flatMap(each => each.counts)];
  const before = counters(from);
  return from.id === to.id && counters(to).every((value, at) => value >= before[at]);
}

// A quantile of what a histogram has counted between two samples; null if nothing.
function quantile(from, to, stage, part) {
  const bounds = to.statistics.seconds_bounds, after = to.statistics.seconds[stage].counts;
  const before = from.statistics.seconds[stage].counts, counts = after.map((value, at) => value - before[at]);
  const total = counts.reduce((sum, value) => sum + value, 0);
  if (!total) return null;
  let left = total * part;
  for (let at = 0; at < counts.length; at++) {
    if (left <= counts[at] && counts[at]) {
      const low = at ? bounds[at - 1] : 0, high = at < bounds.length ? bounds[at] : low;
      return low + (high - low) * left / counts[at];
    }
    left -= counts[at];
  }
  return bounds[bounds.length - 1];
}

// `series` has the values by their name in the legend, one for each sample but the first. `scale` gives each value its
// height, from 0 to 1. Points stand at their time, because a hidden tab or a silent node leaves samples out.
function draw(id, value, unit, note, series, scale) {
  const card = $(id), shown = card.querySelector(".value");
  shown.replaceChildren(value, element("small", "", unit));
  card.querySelector(".note").textContent = note;
  let svg = card.querySelector("svg");
  if (!svg) {
    svg = card.appendChild(document.createElementNS(SVG, "svg"));
    svg.setAttribute("viewBox", `0 0 ${SPAN_SECONDS} 40`);
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("aria-hidden", "true");
    const labels = (name, texts) => element("div", name, "", ...texts.map(text => element("span", "", text)));
    card.append(labels("axis", [`${SPAN_SECONDS} s ago`, `${SPAN_SECONDS / 2} s`, "now"]), labels("legend", Object.keys(series)));
  }
  const start = samples[samples.length - 1].at - SPAN_SECONDS;
  const paths = [["base", `M0,39.5L${SPAN_SECONDS},39.5`]];
  Object.values(series).forEach((values, number) => {
    const points = values.map((one, at) => one === null ? null : [(samples[at + 1].at - start).toFixed(2), 39 - 36 * scale(one)]);
    const parts = [];
    for (const point of points) {
      if (point === null) parts.push([]);
      else (parts.length ? parts[parts.length - 1] : parts[parts.push([]) - 1]).push(point);
    }
    const lines = parts.filter(part => part.length > 1);
    const path = lines.map(part => "M" + part.map(([x, y]) => `${x},${y.toFixed(2)}`).join("L")).join("");
    if (number === 0) {
      const areas = lines.map(part => `M${part[0][0]},40L${part.map(([x, y]) => `${x},${y.toFixed(2)}`).join("L")}L${part[part.length - 1][0]},40Z`);
      paths.push(["area", areas.join("")]);
    }
    paths.push([number ? "line second" : "line", path]);
  });
  svg.replaceChildren(...paths.map(([name, path]) => {
    const made = document.createElementNS(SVG, "path");
    made.setAttribute("class", name);
    made.setAttribute("d", path);
    return made;
  }));
}

function linear(values) {
  const top = Math.max(1, ...values) * 1.1;
  return value => value / top;
}

// Durations differ by orders of magnitude, so each factor of ten gets the same height: at least two of them.
function logarithmic(values) {
  const logs = values.filter(one => one !== null).map(one => Math.log10(Math.max(one, 1e-5)));
  const low = Math.min(...logs) - .5, range = Math.max(2, Math.max(...logs) - low + .15);
  return value => (Math.log10(Math.max(value, 1e-5)) - low) / range;
}

// Of each sample, the change per second since the one before it.
function rates() {
  return samples.slice(1).map((now, at) => {
    const before = samples[at], grown = now.statistics.applied_commands - before.statistics.applied_commands;
    return Math.max(0, grown) / Math.max(.001, now.at - before.at);
  });
}

function durations(stage, part) {
  return samples.slice(1).map((now, at) => quantile(samples[Math.max(0, at + 1 - WINDOW)], now, stage, part));
}

function drawDuration(id, stage, empty) {
  const middle = durations(stage, .5), slow = durations(stage, .99), last = middle.length - 1;
  const scale = logarithmic([...middle, ...slow]), series = {"median": middle, "99th percentile": slow};
  if (last < 0 || middle[last] === null) return draw(id, "–", "", last < 0 ? "" : empty, series, scale);
  const [value, unit] = duration(middle[last]);
  draw(id, value, unit, `99 % within ${duration(slow[last]).join(" ")}`, series, scale);
}
