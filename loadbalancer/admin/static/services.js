// The status summary and problems from /lb/status, and the overview table if there are several services.

import { call, service, sleep } from "./api.js";
import { element, number, toSentence, setChildren, setText, shortCommit } from "./format.js";
import { renderProblem, withCode } from "./problem.js";

/** The interval between polls. */
const POLL_INTERVAL_MS = 2000;
const EARLY_POLL_MS = 300;

let wake = () => {};

/** The columns of the overview. A column is left out if its function returns an empty string for every service. */
const COLUMNS = {
  Service: (entry) => element("a", { href: `/lb/services/${entry.service}/`, text: entry.service }),
  State: (entry) => element("span", { class: "badge", "data-level": entry.level, text: entry.state }),
  Address: address,
  Middleware: ({ front }) => front.map((entry) => ruleName(entry.rule)).join(", "),
  Processes: processes,
  Version: describeVersion,
  Certificate: certificate,
  "Requests/min": (entry) => number(entry.traffic.requests),
  "Errors/min": ({ traffic: { errors } }) => element("span", { class: errors > 0 && "bad", text: number(errors) }),
  Rejected: ({ front }) => (front.length ? number(front.reduce((sum, entry) => sum + (entry.refused ?? 0), 0)) : ""),
};

const FIGURES = new Set(["Requests/min", "Errors/min", "Rejected"]);

/** The API reports `response-header` by its alias, as the manual says. */
const ruleName = (name) => (name === "answer-header" ? "response-header" : name);

const find = (selector) => document.querySelector(selector);

/**
 * Start polling the path that `getPath` returns. After each poll, `onService` gets the displayed service, if any, its
 * replicas' traffic, and whether there are problems.
 */
export async function showServices(getPath, onService) {
  const woken = new Promise((resolve) => (wake = resolve));
  try {
    show(await call("GET", getPath()), onService);
  } catch (error) {
    showSummary("bad", `${toSentence(error.message)} The data below is out of date.`, []);
  }
  await Promise.race([sleep(POLL_INTERVAL_MS), woken.then(() => sleep(EARLY_POLL_MS))]);
  showServices(getPath, onService);
}

/** Poll early, so that the summary does not contradict a replica's row. */
export function refreshServices() {
  wake();
}

function show(status, onService) {
  const { services } = status;
  const hasSeveral = services.length > 1;
  const overview = hasSeveral && !service;
  const current = services.find((entry) => entry.service === status.service);
  showSummary(getBannerLevel(status), status.verdict, status.problems);
  setText(find("#release"), status.release);
  document.body.classList.remove("loading");
  document.body.classList.toggle("overview", overview || !services.length);
  document.body.classList.toggle("empty", !services.length);
  find("#services").hidden = !overview;
  showRunningDeployments(overview ? services : []);
  if (overview) showTable(services);
  else if (current) showService(current, hasSeveral);
  if (current && !overview) onService(current, status.replicas, status.problems.length > 0 || status.level !== "good");
}

/**
 * A deployment that failed while the earlier version kept serving does not affect visitors. Its problem, the only kind
 * with a link to a log, lasts until the next deployment. It keeps its own colour, but does not give it to the whole banner.
 */
function getBannerLevel({ level, services, problems }) {
  const isHarmless = (entry) => entry.logs && !entry.warning;
  const isServing = services.every((entry) => entry.level === "good");
  return isServing && problems.length && problems.every(isHarmless) ? "good" : level;
}

function showService(current, hasSeveral) {
  const name = element("span", {}, element("b", { text: current.service }), ...(current.has_web ? [" at ", address(current)] : []));
  const breadcrumb = hasSeveral ? [element("a", { href: "/lb/", text: "← All services" }), name] : [name];
  if (current.commit) breadcrumb.push(element("span", {}, `Version ${current.version}, commit `, element("code", { text: shortCommit(current.commit) })));
  if (current.certificate) breadcrumb.push(element("span", {}, "Certificate: ", certificate(current)));
  document.body.dataset.servedBy = current.served_by;
  setChildren(find("#place"), breadcrumb);
  find("#place").hidden = false;
  setText(find("[data-value=failed]"), number(current.traffic.errors));
  setText(find("[data-value=abandoned]"), number(current.traffic.abandoned));
  setChildren(find("#rules"), current.front.map(rule));
  find("#front").hidden = !current.front.length;
  showDrift(current.drift_advice);
}

/** Say how the running version differs from the configuration, and what to do about it. */
function showDrift(advice) {
  setChildren(find("#drift"), [element("span", {}, ...withCode(advice.map(toSentence).join(" ")))]);
  find("#drift").hidden = !advice.length;
}

function rule({ rule: name, value, refused }) {
  const count = refused === null ? "" : element("span", { text: `${number(refused)} ${name === "redirect-host" ? "redirected" : "rejected"}` });
  return element("li", {}, element("p", {}, element("b", { text: ruleName(name) }), element("code", { text: value })), count);
}

function showSummary(level, text, problems) {
  find("#verdict").dataset.level = level;
  setChildren(find("#verdict-text"), [element("span", {}, ...withCode(text))]);
  document.title = level === "bad" ? `⚠ ${text}` : "Load balancer";
  setChildren(find("#problems"), problems.map(problem));
}

function problem({ level, title, problem: parts, logs, deployment }) {
  return element(
    "li",
    { "data-level": level, "data-deployment": deployment },
    element("h3", { text: title }),
    ...renderProblem(parts),
    logs ? element("a", { href: logs, text: "Open the log" }) : "",
  );
}

/** Name the services that are being deployed in the overview's banner. */
function showRunningDeployments(services) {
  const running = services.filter((entry) => entry.deploying);
  const items = running.map((entry) => element("li", {}, COLUMNS.Service(entry), ` is moving to version ${entry.deploying}.`));
  setChildren(find("#running-deployments"), items);
}

/** Render the overview with one group of rows for each project. Services of no project come last. */
function showTable(services) {
  const titles = Object.keys(COLUMNS).filter((title) => services.some((entry) => COLUMNS[title](entry) !== ""));
  const projects = [...new Set(services.map((entry) => entry.project).filter(Boolean))].sort();
  const hasProjects = projects.length > 0;

  const cell = (entry, title) => {
    const attributes = { "data-title": title, class: FIGURES.has(title) && "figure", scope: title === "Service" && "row" };
    return element(title === "Service" ? "th" : "td", attributes, COLUMNS[title](entry));
  };
  const group = (project) => {
    const members = services.filter((entry) => entry.project === project);
    const rows = members.map((entry) => element("tr", {}, ...titles.map((title) => cell(entry, title))));
    if (hasProjects) rows[0]?.prepend(element("th", { scope: "rowgroup", rowspan: rows.length, text: project ?? "No project" }));
    return element("tbody", { "data-project": project }, ...rows);
  };

  const heads = [...(hasProjects ? ["Project"] : []), ...titles].map((text) => element("th", { scope: "col", class: FIGURES.has(text) && "figure", text }));
  const groups = [...projects, null].map(group).filter((body) => body.children.length);
  setChildren(find("#services table"), [element("thead", {}, element("tr", {}, ...heads)), ...groups]);
}

/** List a service's routes. A route is a link unless its URL has a wildcard for the host. */
function address({ addresses, urls, has_web: hasWeb }) {
  if (!urls.length) return addresses.join(", ") || (hasWeb ? "none yet" : "none");
  const routes = addresses.map((route, index) => {
    const href = urls[index];
    return href.includes("*") ? route : element("a", { href, text: route.startsWith("*") ? href : route });
  });
  return element("span", {}, ...routes.flatMap((route) => [", ", route]).slice(1));
}

function describeVersion({ version, commit, drift, deploying }) {
  const note = deploying ? `deploying version ${deploying}` : drift.length && "differs from the configuration";
  const commitId = commit ? element("code", { text: ` ${shortCommit(commit)}` }) : "";
  return element("span", { text: version || "none yet" }, commitId, note ? element("small", { text: ` ${note}` }) : "");
}

/** List what a service runs: its web replicas or their substitute, its process types and its cron jobs. */
function processes({ served_by: servedBy, up, N, workers, cron }) {
  const web = { replicas: `web ${up}/${N}`, upstream: `upstream ${up}/${N}`, static: "static files" }[servedBy];
  const failing = cron.filter((job) => job.problem).length;
  const jobs = cron.length && `${cron.length} cron job${cron.length > 1 ? "s" : ""}${failing ? ` (${failing} failing)` : ""}`;
  return [web, ...workers.map((type) => `${type.name} ${type.up}/${type.desired}`), jobs].filter(Boolean).join(", ") || "none";
}

function certificate({ certificate: entry }) {
  if (!entry) return "";
  const end = entry.ends ? `${entry.state === "expired" ? "" : ", until"} ${entry.ends.slice(0, 10)}` : "";
  return element("span", { class: entry.trouble && "bad", text: entry.state + end });
}
