// Polls status.json and draws it. Names are inserted only as text nodes, never as HTML.

const POLL_MS = 1000;
const HISTORY_SECONDS = 300;
const COLORS = ["#2f7ec1", "#e07b1a", "#2a9d6f", "#c45a9b", "#8469cf", "#9a7b4f", "#d1495b", "#3aa9bd"];

const byId = (id) => document.getElementById(id);
const format = (value) => value.toLocaleString("en", { maximumFractionDigits: 1 });
const badge = (text, kind) => element("span", `badge ${kind}`, text);
const note = (text) => element("small", "", text);
const branch = (label, ...children) =>
  element("li", "", ...label, children.length ? element("ul", "", ...children) : "");

let samples = [];

function element(tag, className, ...children) {
  const node = document.createElement(tag);
  if (className) node.className = className;
  node.append(...children);
  return node;
}

function drawHealth({ state, ready, degraded, problems }) {
  byId("state").replaceChildren(
    badge(state, { running: "good", stopped: "bad" }[state] ?? "warning"),
    ready ? badge("ready", "good") : badge("not ready", "bad"),
    degraded ? badge("degraded", "warning") : "",
  );
  byId("problems").replaceChildren(
    ...problems.map((each) => element("li", "warning", `${each.name}: ${each.operation} is failing. The log has the cause.`)),
  );
}

function drawLedgers(subscriptions) {
  const columns = ["subscription", ...Object.keys(subscriptions[0]?.deliveries ?? {})];
  const cell = (count) => element("td", count ? "" : "zero", format(count));
  byId("ledgers").replaceChildren(
    element("tr", "", ...columns.map((name) => element("th", "", name))),
    ...subscriptions.map((each) =>
      element("tr", "", element("td", "", each.name), ...Object.values(each.deliveries).map(cell)),
    ),
  );
}

function subscriptionBranch({ name, source, paused, degraded, attached, restarts, concurrency, rate, lease, copies }) {
  const link = attached ? badge("attached", "good") : badge("detached", paused ? "warning" : "bad");
  const session = [
    branch(["workers", note(rate ? `${concurrency}, limited to ${+rate.toPrecision(3)}/s` : concurrency)]),
    lease ? branch(["lease keeper", note(`${lease} s leases`)]) : "",
    branch(["dead-letter publisher"]),
  ];
  return branch(
    [element("b", "", name), paused ? badge("paused", "warning") : "", degraded ? badge("degraded", "warning") : ""],
    branch(["link", note(`${source}, restarts: ${restarts}`), link], ...(attached ? session : [])),
    branch(["delay timer", note(`copies: ${copies.waiting} waiting, ${copies.published} published, ${copies.lost} lost`)]),
  );
}

function drawTree({ brokers, subscriptions }) {
  const connections = brokers.map(({ name, connected }) =>
    branch(["connection", note(name), connected ? badge("connected", "good") : badge("not connected", "bad")]),
  );
  byId("tree").replaceChildren(branch(["runtime"], ...connections, ...subscriptions.map(subscriptionBranch)));
}

function drawChart({ clock, subscriptions }) {
  const finished = new Map(subscriptions.map(({ name, deliveries }) => [name, deliveries.received - deliveries["in flight"]]));
  samples = [...samples.filter((each) => each.clock < clock && clock - each.clock < HISTORY_SECONDS), { clock, finished }];
  const series = subscriptions.map(({ name }) =>
    samples.slice(1).map((sample, index) => {
      const count = sample.finished.get(name) - samples[index].finished.get(name); // not positive after a restart
      return { age: clock - sample.clock, rate: count > 0 ? count / (sample.clock - samples[index].clock) : 0 };
    }),
  );
  const peak = series.flat().reduce((most, { rate }) => Math.max(most, rate), 1);
  const step = 10 ** Math.floor(Math.log10(peak));
  const top = Math.ceil(peak / step) * step;
  const span = Math.max(10, Math.ceil((clock - samples[0].clock) / 10) * 10);

  const chart = byId("chart");
  const x = (age) => 56 + (chart.clientWidth - 60) * (1 - age / span);
  const y = (rate) => 10 + 160 * (1 - rate / top);
  const draw = (tag, attributes, text = "") => {
    const node = chart.appendChild(document.createElementNS(chart.namespaceURI, tag));
    for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
    node.append(text);
  };
  chart.replaceChildren();
  for (const rate of [0, top / 2, top]) {
    draw("line", { x1: x(span), x2: x(0), y1: y(rate), y2: y(rate) });
    draw("text", { x: x(span) - 8, y: y(rate) + 4, "text-anchor": "end" }, format(rate));
  }
  draw("text", { x: x(span), y: 190 }, `${span} s ago`);
  draw("text", { x: x(0), y: 190, "text-anchor": "end" }, "now");
  byId("legend").replaceChildren();
  series.forEach((points, index) => {
    const stroke = COLORS[index % COLORS.length];
    draw("polyline", { stroke, points: points.map(({ age, rate }) => `${x(age)},${y(rate)}`).join(" ") });
    const label = element("span", "", subscriptions[index].name, points.length ? note(`${format(points.at(-1).rate)}/s`) : "");
    byId("legend").appendChild(label).style.borderColor = stroke;
  });
}

async function refresh() {
  const status = await fetch("status.json", { signal: AbortSignal.timeout(5 * POLL_MS) })
    .then((response) => (response.ok ? response.json() : null))
    .catch(() => null);
  setTimeout(refresh, POLL_MS);
  document.querySelector("main").classList.toggle("stale", !status);
  if (!status) {
    byId("state").replaceChildren(badge("no response; retrying", "bad"));
    return;
  }
  drawHealth(status.health);
  drawChart(status);
  drawLedgers(status.subscriptions);
  drawTree(status);
}

refresh();
