// The ensemble view: servers, charts and the demo's controls.

import { get } from "./api.js";
import { chart, swatch } from "./chart.js";
import { demoButton, expireButton } from "./demo.js";
import { h } from "./dom.js";
import { count, number } from "./format.js";
import { badge, card, notice, row, table } from "./widgets.js";

const HEADINGS = [
  "Server", "Role", "Zxid", "Lag", "Requests/s", "Latency", "Outstanding", "Connections", "Watches",
  "Nodes", "",
];
const MISSING_WITHOUT = { srvr: "the zxid and lag", mntr: "the watch count" };

export const load = () => get("ensemble");

export function render(report, { status, placeholder }) {
  if (!report) return placeholder;
  const { servers, history } = report;
  const names = servers.map(({ server }) => server);
  const serving = servers.filter(({ role }) => role && role !== "not-serving").length;
  const rows = servers.map((server, member) => serverRow(server, member, status));
  const roundTrips = (one) => [one.read_ms, one.sync_ms];
  return h(
    "div.stack",
    {},
    card(
      "Servers",
      h("span.muted", {}, `${serving} of ${count(servers.length, "server")} known to be serving`),
      h("div.wide", { id: "servers", "data-list": "" }, table(HEADINGS, rows)),
    ),
    h("div.stack", {}, servers.map(problems)),
    h(
      "div.grid",
      {},
      chart("Request rate", "per second", history, names, (one) => one.rates),
      chart("Server latency", "ms, average since start", history, names, (one) => one.latencies),
      chart("Round trip", "ms, from this console", history, ["read", "sync"], roundTrips),
    ),
    status.demo && applications(status.demo.apps),
  );
}

function roleBadge({ role, error }) {
  if (error) return badge("unreachable", "bad");
  if (role === "not-serving") return badge("not serving", "warn");
  return badge(role ?? "unknown", role === "leader" || role === "standalone" ? "good" : "plain");
}

function serverRow(server, member, status) {
  const [label, action] = server.error ? ["Restart", "restart"] : ["Kill", "kill"];
  return row(
    server.server,
    [swatch(member), h("span.mono", {}, server.server)],
    roleBadge(server),
    h("span.mono", {}, server.zxid ?? "–"),
    number(server.lag),
    number(server.rate, 1),
    server.latency_ms === null ? "–" : `${number(server.latency_ms, 2)} ms`,
    ...[server.outstanding, server.connections, server.watches, server.nodes].map((n) => number(n)),
    status.demo && demoButton(label, { action, member }),
  );
}

function problems({ server, error, refused_words: words }) {
  if (error) return notice("bad", `No response from ${server}: ${error}`);
  if (words.length === 0) return null;
  const missing = words.length > 1 ? "statistics" : MISSING_WITHOUT[words[0]];
  return notice(
    "warn",
    `${server} does not allow ${words.join(" or ")}. To see ${missing}, add `,
    `${words.join(" and ")} to 4lw.commands.whitelist in its configuration and restart it.`,
  );
}

function applications(apps) {
  const appRow = ({ name, session, server, recent_error: error }) =>
    row(
      name,
      name,
      h("span.mono", {}, session ?? "–"),
      h("span.mono", {}, server ?? "disconnected"),
      h("span.muted.error", {}, error ?? "–"),
      session && expireButton(session),
    );
  const headings = ["Application", "Session", "Server", "Last error (past 10 s)", ""];
  const list = h("div.wide", { "data-list": "" }, table(headings, apps.map(appRow)));
  return card("Demo applications", null, list);
}
