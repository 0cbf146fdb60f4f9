// Builds and updates the page's elements. Strings are inserted only as text nodes, never as HTML.

const SVG = "http://www.w3.org/2000/svg";
const FEWEST_BARS = 12;
const BAR_WIDTH = 0.8;

export function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children);
  return node;
}

// Gives a parent these children, but keeps the nodes that have not changed.
// A selected command, the focus and an opened list therefore outlast a refresh.
export function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) {
      parent.append(child);
    } else if (hasSameTag(old, child)) {
      update(old, [...child.childNodes]);
    } else {
      old.replaceWith(child);
    }
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

// Compares two nodes without their children, and without whether the reader has opened one.
function hasSameTag(old, fresh) {
  const tag = old.cloneNode();
  if (tag instanceof HTMLDetailsElement) tag.open = false;
  return tag.isEqualNode(fresh.cloneNode());
}

// Each column has a label, optionally a class, and a function that returns the content of an item's cell.
export function tableRows(columns, items) {
  function cell({ label, className, content }, item) {
    const node = element("td", className, ...[content(item)].flat());
    node.dataset.label = label;
    return node;
  }
  const headings = columns.map(({ label, className }) => element("th", className, label));
  const rows = items.map((item) => element("tr", "", ...columns.map((column) => cell(column, item))));
  return [element("tr", "headings", ...headings), ...rows];
}

function shape(tag, attributes, ...children) {
  const node = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

export function barCount({ succeeded }) {
  return Math.max(succeeded.length, FEWEST_BARS);
}

export function tallestBar({ succeeded, failed }) {
  return Math.max(1, ...succeeded.map((count, step) => count + failed[step]));
}

// Draws a bar for each step of a history, with the failures below the successes and the present at the right.
export function bars(history, top = tallestBar(history)) {
  const width = barCount(history);
  const left = width - history.succeeded.length;
  const bar = (step, base, height) => `M${left + step},${top - base} v${-height} h${BAR_WIDTH} v${height} z`;
  const failed = history.failed.map((count, step) => bar(step, 0, count));
  const succeeded = history.succeeded.map((count, step) => bar(step, history.failed[step], count));
  return shape(
    "svg",
    { viewBox: `0 0 ${width} ${top}`, preserveAspectRatio: "none", role: "img", "aria-label": "Recent deliveries" },
    shape("path", { class: "succeeded", d: succeeded.join(" ") }),
    shape("path", { class: "failed", d: failed.join(" ") }),
  );
}
