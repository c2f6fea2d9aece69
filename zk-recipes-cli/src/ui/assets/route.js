// The route in the URL's fragment, which determines everything that the page shows.

export function currentRoute() {
  const [, view, query] = location.hash.match(/^#\/(\w+)\??(.*)$/) ?? [];
  return { view, params: Object.fromEntries(new URLSearchParams(query)) };
}

/** Returns the path of the node that the URL selects, or `null` in the other views. */
export function selectedPath() {
  const { view, params } = currentRoute();
  return view === "tree" ? (params.path ?? "/") : null;
}

export function link(view, params = {}) {
  const isSet = ([, value]) => (value ?? "") !== "";
  const query = new URLSearchParams(Object.entries(params).filter(isSet));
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
