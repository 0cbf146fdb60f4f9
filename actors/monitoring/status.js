// Polls status.json and draws it. Names are inserted only as text nodes, never as HTML.

const POLL_MS = 1000;
const HISTORY_SECONDS = 300;
const MAX_PROBLEMS = 5;
const UNITS = [[86400, "d"], [3600, "h"], [60, "min"]];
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

function duration(seconds) {
  const [size, unit] = UNITS.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit}`;
}

function drawHealth({ health: { state, ready, degraded, problems }, subscriptions }) {
  const paused = subscriptions.filter((each) => each.paused).length;
  byId("state").replaceChildren(
    badge(state, { running: "good", stopped: "bad" }[state] ?? "warning"),
    ready ? badge("ready", "good") : badge("not ready", "bad"),
    degraded ? badge("degraded", "warning") : "",
    paused ? badge(`${format(paused)} paused`, "warning") : "",
  );
  const describe = ({ name, operation }) =>
    `${name}: ${operation === "progress" ? "it is making no progress" : `${operation} is failing`}. The log has the cause.`;
  const lines = problems.slice(0, MAX_PROBLEMS).map(describe);
  if (problems.length > MAX_PROBLEMS) lines.push(`There are ${format(problems.length - MAX_PROBLEMS)} more problems.`);
  byId("problems").replaceChildren(...lines.map((line) => element("li", "warning", line)));
}

// Subscriptions that need attention come first. Otherwise rows keep their place, so that they can be followed.
function drawQueues({ subscriptions, depth_interval: interval }) {
  const urgency = ({ degraded, state }) => 2 * degraded + (state !== "consuming");
  const figure = (value, show = format) => (value === null ? element("span", "zero", "unknown") : show(value));
  const none = () => element("span", "zero", "none");
  const words = (name) => name.split(/(?=[A-Z][a-z])/).flatMap((word) => [word, element("wbr")]);
  const counted = (age) => (age === null ? "" : note(`counted ${duration(age)} ago`));
  const columns = {
    Subscription: (each) => [element("b", "", each.name)],
    State: (each) => [
      badge(each.state, { consuming: "good", stopped: "bad" }[each.state] ?? "warning"),
      each.degraded ? badge("degraded", "warning") : "",
      each.reason && (each.state !== "consuming" || each.breaker === "recovering") ? note(each.reason) : "",
    ],
    Ready: (each) => [figure(each.depth.ready), counted(each.depth_sample_age)],
    "Oldest waiting": ({ depth }) => [depth.ready === 0 ? none() : figure(depth.oldest_age, duration)],
    Delayed: ({ depth }) => [figure(depth.delayed)],
    "Dead letters": (each) => [
      each.dead_letters ? badge(format(each.dead_letters), "warning") : figure(each.dead_letters),
      counted(each.dead_letters_sample_age),
    ],
    "In flight here": ({ deliveries }) => [format(deliveries.in_flight)],
    "Oldest handler": (each) => [each.oldest_handler === null ? none() : duration(each.oldest_handler)],
    "Latest error": (each) =>
      each.latest_error === null ? [none()] : [...words(each.latest_error), note(`${duration(each.latest_error_age)} ago`)],
  };
  const cell = (each, [label, content]) => {
    const node = element("td", "", ...content(each));
    node.dataset.label = label;
    return node;
  };
  byId("sampling").replaceChildren(interval === null ? "counting the queues is turned off" : "");
  byId("queues").replaceChildren(
    element("tr", "", ...Object.keys(columns).map((label) => element("th", "", label))),
    ...[...subscriptions]
      .sort((a, b) => urgency(b) - urgency(a))
      .map((each) => element("tr", "", ...Object.entries(columns).map((column) => cell(each, column)))),
  );
}

function drawSchedules(schedules) {
  const tick = ({ next_tick: time, next_tick_in: seconds }) =>
    time === null
      ? [element("span", "zero", "none")]
      : [`${time.slice(0, 19).replace("T", " ")} UTC`, note(`in ${duration(seconds)}`)];
  byId("schedules").parentElement.hidden = !schedules.length;
  byId("schedules").replaceChildren(
    element("tr", "", element("th", "", "Schedule"), element("th", "", "Next tick")),
    ...schedules.map((each) =>
      element("tr", "", element("td", "", element("b", "", each.schedule)), element("td", "", ...tick(each))),
    ),
  );
}

function drawLedgers(subscriptions) {
  const keys = Object.keys(subscriptions[0]?.deliveries ?? {}).filter((key) => /^\w+$/.test(key)); // no aliases
  const cell = (count) => element("td", count ? "" : "zero", format(count));
  byId("ledgers").replaceChildren(
    element("tr", "", ...["subscription", ...keys].map((key) => element("th", "", key.replace("_", " ")))),
    ...subscriptions.map(({ name, deliveries }) =>
      element("tr", "", element("td", "", name), ...keys.map((key) => cell(deliveries[key]))),
    ),
  );
}

function subscriptionBranch(subscription) {
  const { name, source, paused, breaker, degraded, attached, restarts, concurrency, rate, lease, copies } = subscription;
  const link = attached ? badge("attached", "good") : badge("detached", paused || breaker === "open" ? "warning" : "bad");
  const session = [
    branch(["workers", note(rate ? `${concurrency}, limited to ${+rate.toPrecision(3)}/s` : concurrency)]),
    lease ? branch(["lease keeper", note(`${lease} s leases`)]) : "",
    branch(["dead-letter publisher"]),
  ];
  return branch(
    [element("b", "", name), paused ? badge("paused", "warning") : "", degraded ? badge("degraded", "warning") : ""],
    branch(["link", note(`${source}, restarts: ${restarts}`), link], ...(attached ? session : [])),
    breaker ? branch(["breaker", badge(breaker, breaker === "closed" ? "good" : "warning")]) : "",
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
  const finished = new Map(subscriptions.map(({ name, deliveries }) => [name, deliveries.received - deliveries.in_flight]));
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
  drawHealth(status);
  drawQueues(status);
  drawSchedules(status.schedules);
  drawChart(status);
  drawLedgers(status.subscriptions);
  drawTree(status);
}

refresh();
