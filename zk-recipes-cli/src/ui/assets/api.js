// Requests to `zk ui`, and the route in the URL's fragment.

const TIMEOUT_MS = 30_000;

/** Moves the token out of the URL, so that links can be shared. Storage is private to this port. */
export function adoptToken() {
  const token = location.hash.match(/^#token=([\w-]+)$/)?.[1];
  if (!token) return;
  localStorage.setItem("token", token);
  history.replaceState(null, "", "#/recipes");
}

/** Throws an error with the HTTP `status`, which is missing if `zk ui` did not respond. */
async function request(url, options = {}) {
  const headers = {
    authorization: `Bearer ${localStorage.getItem("token")}`,
    "content-type": "application/json",
  };
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const response = await fetch(`/api/${url}`, { ...options, headers, signal });
  const isJson = response.headers.get("content-type") === "application/json";
  const body = await (isJson ? response.json() : response.text());
  if (response.ok) return body;
  throw Object.assign(new Error(body.error ?? body), { status: response.status });
}

export const get = (name, params = {}) => request(`${name}?${new URLSearchParams(params)}`);

export const post = (name, body) => request(name, { method: "POST", body: JSON.stringify(body) });

export function currentRoute() {
  const [, view, query] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
  return { view, params: Object.fromEntries(new URLSearchParams(query)) };
}

export function link(view, params = {}) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value));
  return `#/${view}${query.size > 0 ? "?" : ""}${query.toString().replaceAll("%2F", "/")}`;
}

/** Returns a link to the current view with some parameters changed. */
export function relink(changes) {
  const { view, params } = currentRoute();
  return link(view ?? "recipes", { ...params, ...changes });
}

/** Returns a link that shows a node next to its siblings. */
export const nodeLink = (path) => link("tree", { path, list: "parent" });

/** Makes the page reload its data now. */
export const requestRefresh = () => dispatchEvent(new Event("refresh"));
